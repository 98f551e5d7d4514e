"""The list of a worker's periodic work, and the findings that make some of it due early.

The checks that belong to a fetch (pauses, retries, expired claims and lanes) and the status report keep their own
timers. `Renewal` lists the work that continues in other threads during a handler call.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from consumer.ledger.catalog import CATALOG_REFRESH_SECONDS
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import FETCHED, FINISHED, RUNNING
from consumer.worker.maintenance import INTERVAL_SECONDS, Maintenance
from consumer.worker.order_guard import OrderGuard
from consumer.worker.outboxes import POLL_SECONDS, RESTING_POLL_SECONDS
from consumer.worker.parts import Parts
from consumer.worker.relay_watch import WATCH_SECONDS, RelayWatch, log_unpublished_topics
from consumer.worker.restores.checkpoints import CHECKS_PER_TAKEOVER
from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.scheduler import Scheduler, Timer

_log = Logger("consumer.worker")


class PeriodicWork:
    """Runs the work that precedes each step of the dispatcher, in the order of `run_due`.

    Args:
        started: Called once the settings and the tables have been validated.
    """

    def __init__(self, context: WorkerContext, parts: Parts, started: Callable[[], None]) -> None:
        self._parts = parts
        self._pace = context.pace
        self._transport = context.transport
        self._stopping = context.stopping
        self._started = started
        maintenance = Maintenance(context, parts.subscription, parts.outboxes, parts.gaps, parts.start_times)
        log_unpublished = partial(log_unpublished_topics, context.consumer, parts.subscription, context.transport)
        inherited = context.state.maintenance_due  # from the process that this one replaces
        takeover_seconds = context.settings.takeover_seconds
        check_seconds = takeover_seconds / CHECKS_PER_TAKEOVER
        resting_check_seconds = 12 * takeover_seconds  # a minute by default

        self._sources = Scheduler()
        self._sources.every(INTERVAL_SECONDS, maintenance.maintain_partitions, Timer(inherited))
        # Before any group is created: one in a topic that the consumer has left would retain that topic's events.
        self._sources.every(INTERVAL_SECONDS, maintenance.refuse_moved_handlers)
        # Before anything that Redis says is stored.
        self._feeds = self._sources.every(INTERVAL_SECONDS, parts.feeds.verify)
        self._discovery = self._sources.paced(
            self._pace, POLL_SECONDS, parts.outboxes.discover, resting_seconds=RESTING_POLL_SECONDS
        )

        self._upkeep = Scheduler()
        every = self._upkeep.every
        # Due at every start, because it registers the topics.
        self._registration = every(INTERVAL_SECONDS, maintenance.apply_retention)
        every(INTERVAL_SECONDS, maintenance.release_unsequenced)  # before a new event can overtake the parked ones
        every(INTERVAL_SECONDS, maintenance.release_ordered)  # likewise
        every(INTERVAL_SECONDS, maintenance.trim_replay_streams, Timer(inherited))
        every(10 * INTERVAL_SECONDS, parts.subscription.remove_workers, Timer(inherited))  # those idle for an hour
        every(INTERVAL_SECONDS, parts.lost_events.trim, Timer(inherited))
        every(WATCH_SECONDS, RelayWatch(context.gateway).check).reset(WATCH_SECONDS)  # a relay may be starting too
        every(WATCH_SECONDS, log_unpublished).reset(WATCH_SECONDS)

        self._catalog = Scheduler()
        if context.consumer.transactional_functions:
            self._catalog.every(CATALOG_REFRESH_SECONDS, parts.processor.refresh_catalog).reset(CATALOG_REFRESH_SECONDS)

        self._order = Scheduler()
        self._order.every(POLL_SECONDS, OrderGuard(context.consumer, parts.outboxes).check)

        self._checkpoints = Scheduler()
        self._checkpoints.every(takeover_seconds / 2, self._stay_active)
        self._verification = self._checkpoints.paced(
            self._pace, check_seconds, self._verify_checkpoints, resting_seconds=resting_check_seconds
        )

        self._recovery = Timer()

        self._fetched = Scheduler()
        self._screening = self._fetched.paced(
            self._pace, check_seconds, self._screen_fetched, resting_seconds=takeover_seconds
        )

        # These precede each read instead, so they stop while the consumer is paused. A gap can also open within a step,
        # and must hold back its stream before the next read.
        parts.before_read.add(parts.gaps)
        if parts.copies:
            parts.before_read.add(parts.copies)

    def run_due(self) -> None:
        """Take each step in turn. If one raises, the rest wait, and the next call begins with the first again."""
        parts = self._parts
        self._reclaim_jobs()
        self._sources.run_due()
        parts.subscription.refresh()  # validates the settings before anything is purged
        self._upkeep.run_due()
        parts.processor.check_database()
        self._catalog.run_due()
        if parts.copies:
            parts.copies.check_tables()
        self._order.run_due()
        self._started()
        self._checkpoints.run_due()
        self._recover_crashed()
        parts.expiry.run()
        parts.deliveries.acknowledge_when_due()
        self._fetched.run_due()

    def check_servers_again(self) -> None:
        """Call after an outage, from which either server may return with an earlier state."""
        self._parts.peers.read_soon()
        self._parts.outboxes.reset()
        self._verify_feeds_again()
        self._discovery.trigger()
        self._verification.trigger()
        self._screening.trigger()  # the error may have interrupted the check of the kept deliveries

    def streams_changed(self) -> None:
        self._pace.wake()
        self._parts.gaps.poll_soon()
        self._feeds.trigger()
        self._verification.trigger()
        if self._parts.lanes:
            self._parts.lanes.timer.trigger()

    def gap_opened(self) -> None:
        self._pace.wake()
        self._parts.gaps.poll_soon()
        self._registration.trigger()  # either server may have lost the start times
        self._parts.peers.read_soon()
        self._parts.lost_events.rewind()
        self._verify_feeds_again()
        self._screening.trigger()

    def _verify_feeds_again(self) -> None:
        self._parts.feeds.reset()
        self._feeds.trigger()

    def _reclaim_jobs(self) -> None:
        """Reclaim abandoned jobs in every queue, even if this worker is paused or its own queues are unusable.

        A failure does not abort the iteration, because other servers may be available.
        """
        try:
            self._transport.reclaim_when_due()
        except TransportError as error:
            if self._stopping.is_set():  # further calls would delay the shutdown by another timeout
                raise
            _log.debug("could not reclaim abandoned jobs: %s", error)

    def _stay_active(self) -> None:
        if self._pace.is_resting and not self._parts.checkpointer.stay_active():
            self._pace.wake()

    def _verify_checkpoints(self) -> None:
        parts = self._parts
        # With concurrency, a running delivery may have committed on a server that has since been replaced.
        parts.checkpointer.verify(has_unacknowledged=parts.deliveries.has(FINISHED, RUNNING))
        parts.outboxes.drop_retired()
        parts.subscription.refresh()

    def _recover_crashed(self) -> None:
        if not self._recovery.is_due():
            return
        self._screening.trigger()  # recovered deliveries do not pass through a fetch
        delay = self._parts.recovery.recover()
        self._recovery.reset(delay)

    def _screen_fetched(self) -> None:
        self._parts.fetcher.screen(self._parts.deliveries.of(FETCHED), all_streams=True)
