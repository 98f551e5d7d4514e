"""Log the signs of a missing relay: events that wait in the worker's own database, and topics never published.

The first check is optional: the database may have no outbox, and the worker's role need not be able to read it.
"""

from __future__ import annotations

import math

from consumer.handlers import Consumer
from consumer.ledger import Connection
from consumer.processing.gateway import Gateway
from consumer.worker.subscription import Subscription
from outbox.errors import OutboxError, TransportError
from outbox.loggers import Logger
from outbox.settings.application import configured_schema
from outbox.store import Store, is_readable, read_only_transaction
from outbox.text.spelling import closest_name
from outbox.transport import Router, is_queue
from outbox.transport.naming import topic_of

_log = Logger("consumer.worker")

#: Interval between checks. Together with the confirmations, it must stay below a minute.
WATCH_SECONDS = 25.0
#: Interval between the checks that confirm a finding.
_CONFIRM_SECONDS = 5.0
#: Consecutive findings before the warning. They are counted, not timed, so that an outage of the worker adds none.
_FINDINGS = 6
#: Maximum wait for the outbox, which a migration or restore may have locked.
_TIMEOUT_SECONDS = 0.5


class RelayWatch:
    """Logs one warning for each period without a relay."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._batch: int | None = None
        self._findings = 0

    def check(self) -> float | None:
        """Check once, and return a shorter delay while a finding awaits confirmation."""
        try:
            with self._gateway.autocommit() as connection:
                batch = _batch_before_backlog(connection, Store(configured_schema("OUTBOX_SCHEMA")))
        except OutboxError as error:
            _log.debug("cannot check for a relay: %s", error)
            return None
        if batch != self._batch:  # a relay has made progress, even if a pooler hides its session
            self._batch = batch
            self._findings = 0
        if batch is None or self._findings == _FINDINGS:
            return None
        self._findings += 1
        if self._findings < _FINDINGS:
            return _CONFIRM_SECONDS
        _log.warning(
            "events or jobs are waiting in the outbox, and no relay is publishing them. Start one with `outbox relay` "
            "or `consumer run --relay`; if one is running, read its log",
            extra={"action": "relay_missing"},
        )
        return None


def log_unpublished_topics(consumer: Consumer, subscription: Subscription, transport: Router) -> float | None:
    """Name the topics that no relay has published or described, and return an infinite delay unless Redis failed.

    It is not a warning, because a topic whose producer has recorded nothing yet looks the same.
    """
    if consumer.has_queues:  # jobs can bypass the outbox
        return math.inf
    unpublished = set(consumer.topics)
    try:
        for stream in subscription.published:
            if topic_of(stream) in unpublished and subscription.metadata([stream]):
                unpublished.remove(topic_of(stream))
        if unpublished:
            unpublished -= transport.outboxes.recorded_topics(sorted(unpublished))
        existing = _other_topics(consumer, transport) if unpublished else set()
    except TransportError as error:
        _log.debug("cannot check for unpublished topics: %s", error)
        return None
    for topic in sorted(unpublished):
        similar = closest_name(topic, existing)
        _log.info(
            "consumer %s reads topic %s, on which nothing has been published yet. %s If the name is right and events "
            "were recorded, their producer needs a relay on its own database, with the same REDIS_URL and "
            "OUTBOX_KEY_PREFIX",
            consumer.name,
            topic,
            f"Did you mean {similar}?" if similar else "Check its spelling.",
            extra={"action": "topic_unpublished", "topic": topic},
        )
    return math.inf


def _other_topics(consumer: Consumer, transport: Router) -> set[str]:
    """Return the published topics that the consumer does not read. There are none if Redis denies SCAN."""
    published = transport.streams.scan_topics() or ()
    return {topic for topic in published if topic not in consumer.topics and not is_queue(topic)}


def _batch_before_backlog(connection: Connection, store: Store) -> int | None:
    """Return the newest batch's number, or 0, if later events wait and no relay is known to be connected."""
    if not is_readable(connection, store.schema, "outbox_batch") or store.status.relay_count(connection):
        return None
    if not is_readable(connection, store.schema, "outbox"):
        return None
    with read_only_transaction(connection, _TIMEOUT_SECONDS):
        if not store.status.unsealed(connection, 1):
            return None
        newest = store.batches.newest(connection)
    return newest.seq if newest else 0
