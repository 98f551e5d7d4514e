"""The errors of both packages. One root; each error carries its data and says whether trying again can help.

Foreign errors (psycopg, SQLAlchemy, redis) are translated where they are met: by SQLSTATE or by the error code that a
Redis reply starts with, never by the text of a message. The cause is always kept as ``__cause__``.
"""

from __future__ import annotations


class OutboxError(Exception):
    """Root of all errors raised by `outbox` and `consumer`."""

    #: Whether the same call may succeed later without anybody changing anything.
    retryable = False


class SettingsError(OutboxError):
    """A setting is missing, malformed or contradicts another; nothing was started.

    To do: set the variable that the message names, or give it as an argument; the rule stands beside it.
    """


class NotStarted(OutboxError):
    """A command that is to be strict found something dangerous; nothing was started. Says what, and what to do.

    To do: what the message says; `outbox doctor` and `consumer doctor` show all of it. Without ``--strict`` it is a warning.
    """


class InvalidEvent(OutboxError, ValueError):
    """An event breaks a rule and was refused before any SQL: the caller's transaction is untouched.

    To do: correct the field where the event is made. The same event is refused again.

    Attributes:
        field: the event's field, with the path inside a payload (``payload.items[2].price``).
        rule: what the field must satisfy.
    """

    def __init__(self, field: str, rule: str) -> None:
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule


class InvalidKey(OutboxError, ValueError):
    """A scope or key of `consumer.first_time` breaks its rule and was refused before any SQL.

    To do: shorten or clean the key before the call, or hash what it is made of.

    Attributes:
        field: ``scope`` or ``key``.
        rule: what it must satisfy.
    """

    def __init__(self, field: str, rule: str) -> None:
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule


class NoTransaction(OutboxError):
    """The connection is in autocommit mode: what is recorded would not be part of the business transaction.

    To do: begin a transaction, and record in it what belongs to it.
    """


class UndecodableEntry(OutboxError):
    """An entry of a stream is not an event: a field is missing or malformed.

    To do: it is a dead letter of the reason ``undecodable``. Something else writes to the stream, or what wrote it does not keep to
    the format: see docs/reference/wire.md.

    Attributes:
        field: the wire field.
        rule: what the field must satisfy.
    """

    def __init__(self, field: str, rule: str) -> None:
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule


class PayloadMismatch(OutboxError):
    """A payload is not of the type that the handler's annotation asks for. Never quotes the value.

    To do: it is a dead letter of the reason ``payload``. Correct the type in the handler, and requeue it; or the producer.

    Attributes:
        field: path in the payload (``payload.items[2].price``).
        rule: what it must satisfy.
    """

    def __init__(self, field: str, rule: str) -> None:
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule


class TransportError(OutboxError):
    """The transport (Redis, Valkey) did not do what was asked. Never the fault of an event.

    To do: look at the server, by the code. Relay and consumers go on by themselves once it works.

    Attributes:
        code: the error's code as the server names it (``OOM``, ``READONLY``, …), or the client error's class.
    """

    retryable = True

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


class TransportUnavailable(TransportError):
    """The server cannot be reached or cannot work now: refused, timed out, loading, read-only, failing over.

    To do: nothing, when it comes back: relay and consumers try again until then.
    """


class NotYetSafe(TransportUnavailable):
    """What was published is in the stream, but not yet at as many replicas or on disk as was asked for (OUTBOX_WAIT_…).

    To do: nothing, when the replicas come back; else look at them, or ask for fewer.
    """


class StreamUnusable(TransportError):
    """One stream cannot be used (its key holds another type, …); the others can.

    To do: look at the key that the message names (``TYPE``, ``DEL`` when it is nobody's): the relay then fills the stream again.
    """


class TooLarge(StreamUnusable):
    """A batch has more bytes than Redis takes at once, 512 MB unless its ``proto-max-bulk-len`` says otherwise.

    To do: ``CONFIG SET proto-max-bulk-len 512mb``, and the same in its configuration file; the stream goes on within a minute. Where a
    single event is that large, delete it from the outbox. ``OUTBOX_BATCH_BYTES`` keeps the batches to come smaller.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message, "TooLarge")


class OtherOutbox(StreamUnusable):
    """A stream is filled by another outbox: one whose tables were made at another time, in a database of its own.

    To do: give one of the two topics, or an ``OUTBOX_KEY_PREFIX``, of its own (its consumers need the same). If this database is to
    take the other one's place, run ``outbox new-epoch``.
    """

    def __init__(self) -> None:
        super().__init__(
            "another outbox fills it, so nothing of this one is published there. Two outboxes that share a Redis need topics, or "
            "an OUTBOX_KEY_PREFIX, of their own; if this database is to take the other one's place, run: outbox new-epoch",
            "OtherOutbox",
        )


class GroupLost(TransportError):
    """The consumer group or its stream is gone (FLUSHALL, DEL, XGROUP DESTROY); it is to be made again at 0.

    To do: nothing: the consumer makes it again, and recognises what it has done.
    """


class StaleRelay(OutboxError):
    """A stream is in a later epoch than this relay's database: this relay's PostgreSQL is not the current one.

    To do: what the message says: point the relay at the database that is current, or make this one current.

    Attributes:
        stream: the stream.
        epoch: the stream's epoch.
    """

    retryable = True  # a failover may still be under way

    def __init__(self, stream: str, epoch: int, ours: int) -> None:
        super().__init__(
            f"stream {stream} is in epoch {epoch}, this relay's database in epoch {ours}: "
            "it is not the database that publishes now, so nothing is published from it. After a failover, point this relay "
            "at the new primary; if this database is the one to go on with, run: outbox new-epoch. Two outboxes that share a "
            "Redis need topics, or an OUTBOX_KEY_PREFIX, of their own"
        )
        self.stream = stream
        self.epoch = epoch


class AlreadySealed(OutboxError):
    """Another relay sealed this batch number first, or a pooler turned to another server; this one stands by and reads anew.

    To do: nothing.
    """

    retryable = True


class DatabaseUnavailable(OutboxError):
    """A consumer's PostgreSQL cannot be reached or cannot work; nothing of the batch is known to be done. The caller keeps it, and runs it again.

    To do: nothing where `Worker.run` runs, which tries again by itself. Who calls `Worker.run_once` calls it again after a pause.
    """

    retryable = True


class HandlerMisuse(OutboxError):
    """A handler rolled back, aborted or closed its transaction, or left work unfinished; the event is retried.

    To do: put work that may fail in a savepoint (`session.begin_nested()`); the message names the exact cause.
    """


class HandlerTimeout(OutboxError):
    """A handler took longer than its ``timeout_seconds``; its work is rolled back.

    To do: nothing, when it was an exception: it is tried again. Else raise its ``timeout_seconds``, or do less in it.
    """


class Reject(OutboxError):
    """Raised by a handler: this event can never be applied. It is put aside as a dead letter, without another try.

    To do: look at it with ``consumer dead show``; requeue it once the handler can apply it, or discard it.
    """


class SchemaError(OutboxError):
    """The database's tables are missing or of another revision than this code.

    To do: run ``outbox migrate`` or ``consumer migrate``, whichever the message names, with this version.
    """
