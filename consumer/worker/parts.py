"""Build a worker's components. Those of an optional feature are imported and built only for a consumer that uses it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from consumer.worker.batch_size import BatchSizer
from consumer.worker.connections import create_processor
from consumer.worker.context import WorkerContext
from consumer.worker.crashes.expiry import EarlyExpiry
from consumer.worker.crashes.peers import PeerWatch
from consumer.worker.crashes.recovery import CrashRecovery
from consumer.worker.deliveries import Deliveries
from consumer.worker.feeds import FeedGuard
from consumer.worker.fetching.fetcher import Fetcher
from consumer.worker.outboxes import OutboxTracker
from consumer.worker.pausing.limits import FailureLimits
from consumer.worker.pausing.status_report import StatusReporter
from consumer.worker.polling import Poller
from consumer.worker.renewal import Renewal
from consumer.worker.restores.checkpoints import Checkpointer
from consumer.worker.restores.gaps import GapTracker
from consumer.worker.restores.lost_events import LostEventTracker
from consumer.worker.running.base import Dispatcher
from consumer.worker.running.listing import WorkerListing
from consumer.worker.running.progress import ProgressReporter
from consumer.worker.running.serial import SerialDispatcher
from consumer.worker.shared_state import CrashRecord
from consumer.worker.start_times import StartTimes
from consumer.worker.stops import StopRecorder
from consumer.worker.subscription import Subscription
from outbox.scheduler import Scheduler

if TYPE_CHECKING:
    from consumer.worker.copies import CopyKeeper
    from consumer.worker.key_order.lanes import LaneOwnership


class Parts:
    """The components of one worker. Most arguments are those of `Worker`.

    Args:
        is_state_shared: Another thread or process reads the worker's state.
        gap_opened, streams_changed: Called when a component finds either.

    Attributes:
        before_read: The work that `fetcher` runs before each read. `PeriodicWork` lists it.
    """

    def __init__(
        self,
        context: WorkerContext,
        *,
        crash_records: Sequence[CrashRecord],
        suspects: bool,
        is_state_shared: bool,
        on_overdue: Callable[[], None] | None,
        gap_opened: Callable[[], None],
        streams_changed: Callable[[], None],
    ) -> None:
        self.subscription = Subscription(context)
        sizer = BatchSizer(
            context.settings.batch_size,
            lambda: len(self.subscription.streams),
            after_crash=bool(crash_records),
            jobs=context.consumer.has_queues,
        )
        self.progress = ProgressReporter(context, sizer, shared=is_state_shared)
        self.processor = create_processor(context, self.progress.calls.record_own, on_overdue)
        self.start_times = StartTimes(context, self.subscription)
        poller = Poller(context)
        self.gaps = GapTracker(context, self.subscription, poller, self.start_times)
        self.checkpointer = Checkpointer(context, self.subscription, gap_opened)
        self.listing = WorkerListing(context, self.progress.calls, lambda: self.checkpointer.server)
        self.deliveries = Deliveries(context, self.checkpointer, self.processor.barrier)
        self.lanes = self._create_lanes(context)
        self.outboxes = OutboxTracker(context, self.subscription, streams_changed)
        self.copies = self._create_copies(context)
        self.limits = FailureLimits(context, poller, StatusReporter(context, self.outboxes, self.copies))
        self.feeds = FeedGuard(context, self.subscription)
        self.lost_events = LostEventTracker(context, self.subscription, self.feeds, self.limits.report_soon)
        self.before_read = Scheduler()
        self.fetcher = Fetcher(
            context,
            self.subscription,
            sizer,
            self.deliveries,
            self.limits,
            self.gaps,
            self.lost_events,
            self.lanes,
            poller=poller,
            feeds=self.feeds,
            start_times=self.start_times,
            before_read=self.before_read,
            suspects=suspects,
        )
        self.stop = StopRecorder(context, self.deliveries)
        self.renewal = Renewal(
            context, self.deliveries, self.checkpointer, self.lanes, self.stop, self.progress.is_stalled
        )
        self.dispatcher = _dispatcher_class(context)(
            context, self.processor, sizer, self.deliveries, self.fetcher, self.limits, self.progress, self.renewal
        )
        self.recovery = CrashRecovery(
            context, self.processor, self.subscription, self.deliveries, self.lanes, crash_records
        )
        self.peers = PeerWatch(context)
        self.expiry = EarlyExpiry(context, self.peers, self.subscription, self.deliveries, self.fetcher, self.lanes)

    def _create_lanes(self, context: WorkerContext) -> LaneOwnership | None:
        if not context.consumer.has_key_order:
            return None
        from consumer.worker.key_order.lanes import LaneOwnership

        return LaneOwnership(context, self.subscription)

    def _create_copies(self, context: WorkerContext) -> CopyKeeper | None:
        if not context.consumer.copies:
            return None
        from consumer.worker.copies import CopyKeeper

        return CopyKeeper(context, self.outboxes, self.processor.transaction)

    def announce(self) -> None:
        """Show the worker to its peers and to operators."""
        self.peers.start()
        self.listing.start()

    def mark_stopped(self) -> None:
        """Record an orderly stop, so that other workers need not wait before they take over."""
        self.checkpointer.mark_stopped()
        if self.copies:
            self.copies.release()

    def withdraw(self, *, owns_deliveries: bool) -> None:
        """Free the worker's lanes, and undo `announce`. Its peers take over whatever it may still own."""
        owns_lanes = self.lanes is not None and not self.lanes.release_all()
        self.peers.close(owns_nothing=not (owns_deliveries or owns_lanes))
        self.listing.close()


def _dispatcher_class(context: WorkerContext) -> type[Dispatcher]:
    if context.settings.concurrency == 1:
        return SerialDispatcher
    from consumer.worker.running.concurrent import ConcurrentDispatcher

    return ConcurrentDispatcher
