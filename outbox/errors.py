"""Exceptions of both packages. They share one base class, carry their data and declare whether to retry.

Errors from psycopg, SQLAlchemy and redis are translated where they occur, by SQLSTATE or Redis error code and never by
message text. The original is kept as ``__cause__``.
"""

from __future__ import annotations


class OutboxError(Exception):
    """Base class of all errors raised by `outbox` and `consumer`."""

    #: Whether a retry may succeed without intervention.
    retryable = False


class _FieldError(OutboxError):
    """Base class of the errors that name a field and the rule that it violates."""

    def __init__(self, field: str, rule: str) -> None:
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule


class SettingsError(OutboxError):
    """A setting is missing, malformed or conflicts with another. Nothing was started.

    To do: correct the variable or argument according to the rule in the message.
    """


class NotStarted(OutboxError):
    """A startup check found a dangerous condition in strict mode. Nothing was started.

    To do: apply the remedy in the message. `outbox doctor` and `consumer doctor` list all findings. Without
    ``--strict``, this is only a warning.
    """


class InvalidEvent(_FieldError, ValueError):
    """An event failed validation before any SQL ran. The caller's transaction is unaffected.

    To do: correct the field in the code that creates the event. Retrying does not help.

    Attributes:
        field: The invalid field, or a path within the payload (``payload.items[2].price``).
        rule: The violated rule.
    """


class InvalidKey(_FieldError, ValueError):
    """A scope or key passed to `consumer.first_time` is invalid, or another tenant has used the key.

    To do: shorten, sanitize or hash the key before the call. If tenants have their own keys, put the tenant in the key.
    If they share a key, bind ``tenant=None`` around the call.

    Attributes:
        field: ``scope`` or ``key``.
        rule: The violated rule.
    """


class NoTransaction(OutboxError):
    """A write is not part of the business transaction: it is made in autocommit mode, or is never committed.

    To do: begin a transaction, and commit it after you record the events. If ``close()`` or the end of a Flask request
    raised this error, the uncommitted events and jobs have been discarded, and any earlier commits stand. To discard
    them on purpose, call ``rollback()``.
    """


class UndecodableEntry(_FieldError):
    """A stream entry has a missing or malformed field. It is dead-lettered with the reason ``undecodable``.

    To do: find the client that wrote the entry, and stop it or correct its format. See docs/reference/wire.md.

    Attributes:
        field: The wire field.
        rule: The violated rule.
    """


class PayloadMismatch(_FieldError):
    """A payload does not match the handler's type annotation. The message never includes the value.

    To do: the event is dead-lettered with the reason ``payload``. Correct the annotation and requeue the event, or fix
    the producer.

    Attributes:
        field: Path within the payload (``payload.items[2].price``).
        rule: The violated rule.
    """


class TransportError(OutboxError):
    """A Redis or Valkey operation failed. The failure is never attributed to an event.

    To do: diagnose the server using the error code. The relay and consumers resume automatically once it recovers.

    Attributes:
        code: The server's error code (``OOM``, ``READONLY``, …) or the client exception's class name.
    """

    retryable = True

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


class TransportUnavailable(TransportError):
    """The server is unavailable: it refused the connection, timed out, or is loading, read-only or failing over.

    To do: nothing if the outage is temporary. The relay and consumers retry until the server recovers.
    """


class NotYetSafe(TransportUnavailable):
    """Published entries are in the stream, but not yet replicated or persisted as OUTBOX_WAIT_… requires.

    To do: nothing if the replicas recover. Otherwise repair them or require fewer.
    """


class StreamUnusable(TransportError):
    """A stream is unusable. Other streams are unaffected. The subclasses distinguish the known causes.

    To do: follow the advice for the subclass. Otherwise diagnose the server using the message.
    """


class NodeUnavailable(StreamUnusable):
    """The cluster node that holds a key is down or timed out, or the key's slot is migrating.

    To do: nothing if the outage is temporary. The node's streams wait, and those on other nodes continue.
    """


class AccessDenied(StreamUnusable):
    """The server denies a command or a key to this user, or does not have the command.

    To do: apply the output of ``outbox acl`` again. `outbox doctor` and `consumer doctor` list what is missing.
    """


class WrongKeyType(StreamUnusable):
    """A key holds a value of another type.

    To do: inspect the key named in the message with ``TYPE``, and ``DEL`` it if no application needs it. The relay then
    republishes the stream.
    """


class TooLarge(StreamUnusable):
    """One event is too large for Redis or for a proxy in front of it. Only its own stream is blocked.

    To do: raise ``proto-max-bulk-len``, ``client-query-buffer-limit``, ``maxmemory`` or the proxy's limit, or delete
    the named event from the outbox. The stream resumes within a minute.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message, "TooLarge")


class OtherOutbox(StreamUnusable):
    """The stream belongs to another outbox, whose tables were created separately in another database.

    To do: to share the topic, give this outbox an ``OUTBOX_NAME``. To keep two installations apart, give each its own
    ``OUTBOX_KEY_PREFIX``. If this database replaces the other, run ``outbox new-epoch``.
    """

    def __init__(self) -> None:
        super().__init__(
            "another outbox publishes to it, so this outbox does not. To share the topic, set OUTBOX_NAME; for a "
            "separate installation, set OUTBOX_KEY_PREFIX. If this database replaces the other, run: outbox new-epoch",
            "OtherOutbox",
        )


class GroupLost(TransportError):
    """The consumer group or its stream was deleted (FLUSHALL, DEL, XGROUP DESTROY) and must be recreated at ID 0.

    To do: nothing. The consumer recreates the group and skips the events it has already processed.
    """


class StaleRelay(OutboxError):
    """A stream has a later epoch than this relay's database, which is therefore not the active publisher.

    To do: point the relay at the active database, or make this one active with ``outbox new-epoch``.

    Attributes:
        stream: The stream name.
        epoch: The stream's epoch.
    """

    retryable = True  # a failover may still be under way

    def __init__(self, stream: str, epoch: int, ours: int) -> None:
        super().__init__(
            f"stream {stream} is in epoch {epoch}, this relay's database in epoch {ours}: "
            "this database is not the active publisher, so its events are not published. After a failover, point "
            "this relay at the new primary. To make this database the publisher, run: outbox new-epoch. "
            "Outboxes that share a topic need an OUTBOX_NAME or a separate OUTBOX_KEY_PREFIX"
        )
        self.stream = stream
        self.epoch = epoch


class RelayRefused(StaleRelay):
    """Another copy of this database holds the publisher lease, so this relay does not write to Redis.

    To do: give a copy its own ``REDIS_URL`` or ``OUTBOX_KEY_PREFIX``. During a move, stop the old database's relays. If
    this database should publish, run ``outbox new-epoch``.
    """

    def __init__(self, message: str) -> None:
        OutboxError.__init__(self, message)
        self.stream, self.epoch = "", 0  # the refusal applies to all streams


class StaleConsumer(OutboxError):
    """The consumer's database lacks commits that its group has acknowledged, and may not take over yet.

    To do: nothing after a restore, because the consumer takes over once the workers on the previous database have
    stopped. If two services use the same consumer name, rename one. Give a copy, such as a staging database, its own
    ``REDIS_URL`` or ``OUTBOX_KEY_PREFIX``.

    Attributes:
        consumer: The consumer's name.
        is_copy: Workers on another database were seen processing the same streams.
        is_permanent: The conflict lasted so long that only ``consumer adopt`` ends the refusal.
    """

    retryable = True

    def __init__(self, consumer: str, *, is_copy: bool, is_permanent: bool = False) -> None:
        message = (
            f"the database of consumer {consumer} lacks commits that its group has acknowledged; "
            "it takes over once the workers on the previous database have been inactive for CONSUMER_TAKEOVER_SECONDS"
        )
        if is_copy:
            message = (
                f"this database is refused as a copy: consumer {consumer} reads the same streams with another "
                "database. If two services share this name, rename the consumer of this one. "
                "Give a copy its own REDIS_URL or OUTBOX_KEY_PREFIX. If this database replaces the other, "
                f"stop the consumers of the other{f' and run: consumer adopt {consumer}' if is_permanent else ''}"
            )
        super().__init__(message)
        self.consumer = consumer
        self.is_copy = is_copy
        self.is_permanent = is_permanent


class OutboxRefused(StaleConsumer):
    """A topic is published by another outbox than the one that fed the consumer's database, so the worker waits.

    To do: correct the worker's ``REDIS_URL`` or ``OUTBOX_KEY_PREFIX``. If the producer's database was recreated, run
    ``consumer adopt``.

    Attributes:
        topics: The topics, or the queues as ``queue/NAME``.
    """

    def __init__(self, consumer: str, topics: list[str]) -> None:
        OutboxError.__init__(
            self,
            f"consumer {consumer} refuses the outbox that publishes {', '.join(topics)} in this Redis, because another "
            "one has fed its database. Check REDIS_URL and OUTBOX_KEY_PREFIX. If the producer's database was "
            f"recreated, run: consumer adopt {consumer}",
        )
        self.consumer = consumer
        self.topics = topics
        self.is_copy = False
        self.is_permanent = True


class AlreadySealed(OutboxError):
    """Another relay sealed this batch number first, or a pooler switched servers.

    To do: nothing. This relay stands by and reloads its state.
    """

    retryable = True


class DatabaseUnavailable(OutboxError):
    """The consumer's database is unavailable. The batch's outcome is unknown, so the caller keeps and retries it.

    To do: nothing with `Worker.run`, which retries automatically. Call `Worker.run_once` again after a delay.
    """

    retryable = True


class HandlerMisuse(OutboxError):
    """A handler did something that cannot be part of the event's transaction, or left work unfinished; it is retried.

    To do: apply the fix in the message. Usually, commit or roll back each session before using the next, and put work
    that may fail in a savepoint (`session.begin_nested()`).
    """


class HandlerTimeout(OutboxError):
    """A handler exceeded its ``timeout_seconds``. Its work is rolled back.

    To do: nothing if this is rare, because the event is retried. Otherwise raise ``timeout_seconds`` or do less work in
    the handler.
    """


class Reject(OutboxError):
    """Raised by a handler to dead-letter an event without retrying it.

    To do: inspect the event with ``consumer dead show``. Requeue it once the handler can apply it, or discard it.
    """


class SchemaError(OutboxError):
    """The tables are missing, or their revision is incompatible with this version.

    To do: run this version's ``outbox migrate`` or ``consumer migrate``, as named in the message. If the message
    says that this looks like the other service's database, correct ``DATABASE_URL`` instead.
    """
