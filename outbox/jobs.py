"""Non-transactional enqueueing and job status lookup.

Prefer `outbox.record`, which costs one INSERT. `enqueue` writes only to Redis, so a job may exist after your
transaction rolls back or be missing after it commits, and a job that Redis loses cannot be replayed. Use it only for
work that is independent of any transaction and may be lost, such as warming a cache.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager

from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES, Job, check_queue
from outbox.envelope.events import mark_recorded, payload_size
from outbox.errors import InvalidEvent
from outbox.settings import check_prefix, redis_address
from outbox.settings.application import configured
from outbox.transport import JobState, ListTransport, Router

__all__ = ["JobState", "enqueue", "state"]


def enqueue(redis: str | ListTransport | Router, *jobs: Job, prefix: str | None = None) -> list[bool]:
    """Add jobs directly to their queues; see the module's caveats. Safe to retry: no job is added twice.

    Args:
        redis: A URL like REDIS_URL, to connect for this call only, or a transport owned by the caller.
        prefix: The key prefix, which is used only with a URL. Defaults to ``OUTBOX_KEY_PREFIX`` in Django's ``OUTBOX``
            setting or the environment.

    Returns:
        For each job, True if it was added, or False if the queue already has its ID.

    Raises:
        InvalidEvent: A job is too large.
        SettingsError: The URL or prefix is malformed.
        TransportError: Redis failed or did not confirm. Some jobs may have been added.
    """
    for job in jobs:
        if not isinstance(job, Job):
            raise TypeError(f"enqueue takes Jobs (a list as *jobs), not {type(job).__name__}")
        if payload_size(job) > DEFAULT_MAX_PAYLOAD_BYTES:
            raise InvalidEvent(
                "payload", f"has {len(job.data)} bytes, more than the limit of {DEFAULT_MAX_PAYLOAD_BYTES}"
            )
        mark_recorded(job)
    with _lists(redis, prefix) as lists:
        return lists.enqueue(jobs)


def state(
    redis: str | ListTransport | Router, queue: str, job_id: uuid.UUID, *, prefix: str | None = None
) -> JobState | None:
    """Return a job's state in Redis, or None if it is unpublished, finished long ago or lost.

    For recorded jobs, the outbox and the consumer's ledger are authoritative.

    Args:
        redis, prefix: See `enqueue`.

    Raises:
        InvalidEvent: The queue name is invalid.
        SettingsError: The URL or prefix is malformed.
        TransportError: Redis is unavailable.
    """
    with _lists(redis, prefix) as lists:
        return lists.job(check_queue(queue), job_id)


@contextmanager
def _lists(redis: str | ListTransport | Router, prefix: str | None) -> Iterator[ListTransport]:
    if isinstance(redis, str):
        if prefix is None:
            prefix = configured("OUTBOX_KEY_PREFIX")
        with closing(ListTransport.from_url(redis_address(redis), prefix=check_prefix(prefix))) as opened:
            yield opened
    else:
        yield redis.lists if isinstance(redis, Router) else redis
