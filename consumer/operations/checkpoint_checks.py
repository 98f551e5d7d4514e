"""The doctor's check for a restored or copied database."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing

from consumer.ledger.checkpoints import Checkpoints
from consumer.settings import ConsumerSettings
from consumer.worker.restores.takeover import Comparison
from outbox.doctor import Finding, connect, error, ok, warning
from outbox.errors import AccessDenied, TransportError, WrongKeyType
from outbox.transport import Router


def check_checkpoints(
    router: Router, name: str, streams: Sequence[str], settings: ConsumerSettings
) -> Iterator[Finding]:
    """Compare the checkpoints in Redis with the database, as a worker does. Changes nothing."""
    replies = router.streams.checkpoints.read(name, streams)
    found = [reply for reply in replies.values() if not isinstance(reply, TransportError)]
    writers = {checkpoint.writer for stream in found for checkpoint in stream.checkpoints}
    with closing(connect(settings, "consumer doctor")) as connection:
        stored = Checkpoints(name, settings.schema_name).load(connection, writers)
    comparison = Comparison.of(found, stored, settings.takeover_seconds)
    if comparison.is_contested or comparison.is_refused:
        then = f" and run: consumer adopt {name}" if comparison.is_refused_permanently else ""
        what = f"consumer {name} reads, or recently read, the same streams with another database"
        do = (
            "If two services share this name, rename the consumer of the refused one. "
            "Give a copy its own REDIS_URL or OUTBOX_KEY_PREFIX. If this database replaces the other, stop the "
            f"consumers of the other{then}."
        )
        if comparison.has_precedence and not comparison.is_refused:
            yield warning("database-copy", f"{what}, and the other is refused", do)
        else:
            yield error("database-copy", f"{what}, and this one is refused", do)
    elif comparison.foreign:
        yield error(
            "checkpoints",
            f"this database lacks commits that consumer {name} has acknowledged: it was restored, or is a copy",
            "After a restore, start the consumer, which requests the missing events from the outbox. Give a copy its "
            "own REDIS_URL or OUTBOX_KEY_PREFIX. If another service uses this name, rename the consumer of this one.",
        )
    elif failure := next((reply for reply in replies.values() if isinstance(reply, TransportError)), None):
        if not isinstance(failure, AccessDenied | WrongKeyType):
            raise failure
        yield warning(
            "checkpoints",
            f"the checkpoints cannot be read, so a restored or copied database is not detected: {failure}",
            "If Redis uses ACLs, reapply the output of outbox acl.",
        )
    elif any(stream.server == "unknown" for stream in found):
        yield warning(
            "checkpoints",
            "scripts cannot read run_id from INFO, so restoring Redis together with this database is not detected",
            "After such a restore, run `consumer reconcile --repair`.",
        )
    else:
        yield ok("checkpoints", "the database has every commit that the consumer has acknowledged")
