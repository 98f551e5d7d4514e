"""Create a worker's transport, engine and processor from its settings. None of them connects before its first use."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import sqlalchemy

from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.outcomes import Item
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker.context import WorkerContext
from outbox.postgres import connections, search_path, watchdog
from outbox.transport import Router

#: Maximum wait for a row that another worker has locked.
_LOCK_WAIT_SECONDS = 2.0


def create_transport(settings: ConsumerSettings) -> Router:
    """Return the streams and queues at ``settings.redis_url``."""
    return Router.from_url(
        settings.redis_url.get_secret_value(),
        prefix=settings.key_prefix,
        timeout_seconds=settings.redis_timeout_seconds,
        block_seconds=settings.block_seconds,
        claim_seconds=settings.claim_seconds,
    )


def create_engine(consumer_name: str, settings: ConsumerSettings) -> sqlalchemy.Engine:
    """Return an engine with a connection for the worker's thread and for each concurrent transactional handler."""
    url = settings.database_url.get_secret_value()
    threshold = settings.prepare_threshold
    prepare_threshold: int | str | None = threshold
    if threshold is None:
        prepare_threshold = "direct"
    elif threshold == "never":
        prepare_threshold = None
    handler_connections = settings.handler_connections if settings.concurrency > 1 else 0
    return connections.engine(
        url,
        f"consumer {consumer_name}",
        {"prepare_threshold": prepare_threshold, "on_connect": partial(watchdog.watch, url=url)},
        pool_size=1 + handler_connections,
        max_overflow=2,  # for `Renewal` and for recording a handler that cannot be interrupted
        pool_use_lifo=True,
    )


def create_processor(
    context: WorkerContext, starting: Callable[[Sequence[Item]], None], on_overdue: Callable[[], None] | None
) -> Processor:
    """Return the processor of the worker's own thread. See `Processor` for the callbacks."""
    settings = context.settings
    # A worker that waits for a frozen process must not appear frozen itself.
    lock_wait = min(_LOCK_WAIT_SECONDS, settings.claim_seconds / 4)
    return Processor(
        context.consumer,
        context.gateway.engine,
        settings.schema_name,
        lock_wait,
        ProcessingLimits(settings.max_deliveries, settings.no_handler_seconds, settings.gap_seconds),
        starting,
        durable_commits=settings.durable_commits,
        on_overdue=on_overdue,
        url=settings.database_url.get_secret_value(),
        delays_barrier=lambda: context.acknowledgement_delay.is_active,
        workers=context.transport.workers,
        on_other_schema=partial(_check_application_schema, settings),
    )


def _check_application_schema(settings: ConsumerSettings, current: str | None) -> None:
    """Check a search path that the consumer's ``database`` sets itself. `Maintenance` checks our own connection."""
    if not search_path.has_schema(settings):
        search_path.refuse_ambiguous(current, "consumer")
