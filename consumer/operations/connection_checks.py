"""Compare the configured concurrency with the PostgreSQL connections that handlers can get."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from consumer.handlers import Consumer
from consumer.processing.django_support.journal import JournaledConsumer
from consumer.settings import ConsumerSettings
from outbox.doctor import Finding, ok, warning
from outbox.store import DatabaseFacts

#: Maximum connections of a worker in addition to those of its handlers.
_WORKER_CONNECTIONS = 3


def check_connections(
    consumers: Sequence[Consumer], settings: ConsumerSettings, facts: DatabaseFacts
) -> Iterator[Finding]:
    """Check the consumers of one `consumer run`. Other clients and hosts are not counted."""
    yield _check_concurrency(consumers, settings)
    if facts.pooled:  # the pooler limits the server connections
        return
    needed = settings.processes * sum(_worker_connections(consumer, settings) for consumer in consumers)
    what = f"the workers can open {needed:,} connections, and PostgreSQL allows {facts.connection_limit:,}"
    if needed < facts.connection_limit:
        yield ok("connection-limit", what)
    else:
        yield warning(
            "connection-limit",
            f"{what}: after a burst of events, other clients such as your application may be unable to connect",
            "Lower CONSUMER_MAX_CONNECTIONS or the number of processes, raise PostgreSQL's limit, or use a pooler.",
        )


def _worker_connections(consumer: Consumer, settings: ConsumerSettings) -> int:
    """Return the most connections of one worker. A handler on another engine also needs one of our own."""
    own = settings.handler_connections if _uses_connections(consumer) else 0
    total = _WORKER_CONNECTIONS + own
    if isinstance(consumer, JournaledConsumer):
        total += 1  # it reads the calls of Django's tasks
    if isinstance(consumer.database, str):
        total += settings.concurrency  # Django has a connection per thread, also without a transaction
    elif consumer.database is not None or any(each.asynchronous for each in consumer.application_functions):
        total += own
    return total


def _check_concurrency(consumers: Sequence[Consumer], settings: ConsumerSettings) -> Finding:
    """Warn if the default connection limit makes part of the concurrency unusable."""
    names = [consumer.name for consumer in consumers if consumer.is_transactional and _uses_connections(consumer)]
    if names and settings.max_connections is None and settings.concurrency > settings.handler_connections:
        return warning(
            "concurrency-limit",
            f"concurrency is {settings.concurrency:,}, but only {settings.handler_connections:,} handlers of "
            f"{', '.join(names)} can run at once, because each holds a PostgreSQL connection",
            "Set CONSUMER_MAX_CONNECTIONS to the number of connections that each worker's handlers may use.",
        )
    return ok("concurrency-limit", "the default of CONSUMER_MAX_CONNECTIONS does not limit concurrency")


def _uses_connections(consumer: Consumer) -> bool:
    return any(handler and handler.transactional for handler in map(consumer.handler, consumer.types))
