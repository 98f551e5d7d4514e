"""Find the jobs that the outbox can still publish to a queue: those not yet published, and those that Redis lost."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from psycopg import errors

from outbox.envelope import QUEUE_PREFIX
from outbox.errors import TransportError
from outbox.store import Connection, Store
from outbox.transport import ListTransport
from outbox.transport.naming import outbox_of, qualified
from outbox.transport.types import or_raise


@dataclass(frozen=True, slots=True)
class OutboxJobs:
    """A queue's unacknowledged jobs in one outbox. Redis may have them too, and they may have finished.

    Attributes:
        jobs: The type, and the status that it gets when it is published, by ID.
        warning: Says that more jobs may be in an outbox that could not be read.
    """

    jobs: dict[str, tuple[str, str]]
    warning: str | None = None


def read_outbox(
    connection: Connection,
    store: Store,
    lists: ListTransport,
    queue: str,
    type: str | None,
    until: datetime | None,
    ids: Sequence[uuid.UUID] = (),
) -> OutboxJobs:
    """Return the jobs that were recorded by `until`, with the status that they had or would have had then.

    Args:
        ids: If there are any, return only these jobs.

    Raises:
        TransportError: Redis is unavailable.
    """
    topic = QUEUE_PREFIX + queue
    try:
        rows = store.events.unacknowledged_jobs(connection, topic, type, until, ids)
        own_stream = store.names.namespace(connection).qualify(topic)
        identity = store.epochs.identity(connection)
    except (errors.UndefinedTable, errors.InsufficientPrivilege) as error:
        return OutboxJobs({}, _warning(queue, f"the outbox cannot be read ({error.diag.message_primary})"))
    now = until or datetime.now(UTC)
    jobs = {job_id: (its_type, _status(run_at, now)) for job_id, its_type, run_at in rows}
    others = [
        outbox_of(stream) or "unnamed"
        for stream, owner in lists.owners(_active_streams(lists, topic)).items()
        if or_raise(owner) not in (None, identity) or stream not in (topic, own_stream)
    ]
    if others:
        return OutboxJobs(jobs, _warning(queue, f"another database has an outbox for it ({', '.join(others)})"))
    return OutboxJobs(jobs)


def _active_streams(lists: ListTransport, topic: str) -> list[str]:
    """Return a queue's stream in the unnamed outbox and in each named one, unless that outbox is retired."""
    found = lists.outboxes.read([topic])[topic]
    if isinstance(found, TransportError) and found.code == "NOPERM":  # the ACL predates named outboxes
        return [topic]
    entries = or_raise(found)
    return [
        qualified(topic, name) for name in sorted({"", *entries}) if name not in entries or entries[name].registered_at
    ]


def _status(run_at: str | None, now: datetime) -> str:
    with suppress(ValueError, TypeError):  # the queue also takes a malformed time as due
        if run_at and datetime.fromisoformat(run_at) > now:
            return "delayed"
    return "ready"


def _warning(queue: str, reason: str) -> str:
    return (
        f"Unpublished jobs of queue {queue} may still run, because {reason}. "
        "Cancel again, once `outbox status` shows that the producer's outbox has published them; this warning remains."
    )
