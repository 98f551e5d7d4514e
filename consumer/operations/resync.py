"""Resync kept copies in the calling process, which needs only the consumer's database and Redis."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from consumer.copies.catalog import check_copies, parse_layout
from consumer.copies.definition import KeptCopy
from consumer.copies.planning import commanded_resync, fit_of
from consumer.copies.resync import SILENT_SECONDS, Runner, Superseded
from consumer.copies.sources import active_outboxes
from consumer.copies.state import Copies, Resync, State
from consumer.handlers import Consumer
from consumer.processing.calls.lifespan import LifespanUser
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker.connections import create_engine, create_transport
from outbox import clock
from outbox.errors import DatabaseUnavailable, OutboxError, SettingsError
from outbox.postgres.schema import check_revision
from outbox.retry import Stop
from outbox.transport import Router
from outbox.transport.redis.outboxes import Recording
from outbox.transport.types import or_raise

_POLL_SECONDS = 0.5


class Unfinished(OutboxError):
    """A resync has ended without a verdict."""


@contextmanager
def opened(consumer: Consumer, settings: ConsumerSettings) -> Iterator[Resyncer]:
    """Connect as a worker would, inside the consumer's lifespan, which may configure its ``database``."""
    with ExitStack() as stack:
        stack.enter_context(LifespanUser(consumer))
        engine = create_engine(consumer.name, settings)
        stack.callback(engine.dispose)
        transport = create_transport(settings)
        stack.callback(transport.close)
        processor = Processor(consumer, engine, settings.schema_name, url=settings.database_url.get_secret_value())
        stack.callback(processor.close)
        processor.gateway.query(check_revision, "consumer", settings.schema_name)
        processor.check_database()
        yield Resyncer(consumer, Copies(consumer.name, settings.schema_name), processor, transport)


class Resyncer:
    """The resyncs of one consumer.

    Attributes:
        tables: The qualified name of each copy's table.
    """

    def __init__(self, consumer: Consumer, copies: Copies, processor: Processor, transport: Router) -> None:
        self._copies = copies
        self._processor = processor
        self._query = processor.gateway.query
        self._transport = transport
        self.tables = dict(check_copies(consumer.name, consumer.copies, processor.transaction))

    def sources(self, copy: KeptCopy, stopping: Stop) -> dict[str, Recording]:
        """Return the description of each outbox's table, waiting for a relay if there is none yet.

        Raises:
            Unfinished: No relay describes one.
        """
        deadline = clock.monotonic() + SILENT_SECONDS
        while True:
            sources = {state.outbox: state.fit.source for state in self._states(copy)}
            sources |= or_raise(self._transport.streams.outboxes.listings([copy.topic])[copy.topic]).recordings
            active = self._active_outboxes(copy)
            if found := {outbox: source for outbox, source in sources.items() if source and outbox in active}:
                return found
            if clock.monotonic() >= deadline or stopping.wait(_POLL_SECONDS):
                raise Unfinished(
                    f"no relay answers for a recorded table on topic {copy.topic}. Check the topic's name, that the "
                    "producer has called outbox_record_changes, and that its relay is running and is newer than 0.6.0"
                )

    def run(self, copy: KeptCopy, outbox: str, source: Recording, stopping: Stop) -> Iterator[Resync]:
        """Compare a copy with one outbox's table, and yield the resync after each step. The last one has finished.

        If this ends early, a worker completes the resync without deleting extra rows.

        Raises:
            SettingsError: The copy does not fit its source.
            Unfinished: It was stopped, or has stalled.
        """
        runner = self._claim(copy, outbox, source)
        try:
            while not runner.resync.is_swept:
                delay = self._step(runner)
                yield runner.resync
                if stopping.wait(delay) and not runner.resync.is_swept:
                    raise Unfinished("it was interrupted; a worker will finish it without deleting extra rows")
        finally:
            with suppress(DatabaseUnavailable):
                self._query(self._copies.release, copy.topic, outbox, runner.resync.runner)

    def absent_columns(self, copy: KeptCopy, outbox: str) -> list[str]:
        """Return `CopySummary.absent`."""
        return [name for state in self._states(copy) if state.outbox == outbox for name in state.fit.absent]

    def _claim(self, copy: KeptCopy, outbox: str, source: Recording) -> Runner:
        [description] = self._query(self._copies.survey, [(copy, self.tables[copy])]).descriptions
        layout = parse_layout(copy, description)
        fit = fit_of(copy, layout, source)
        if fit.mismatch:
            raise SettingsError(f"cannot keep the copy {fit.table}: {fit.mismatch}")
        self._query(self._copies.store_fit, copy.topic, outbox, fit)
        states = [state for state in self._states(copy) if state.outbox == outbox]
        state = states[0] if states else State(self._copies.consumer, copy.topic, outbox, fit)
        resync = commanded_resync(state, layout, source)
        # It marks no column as complete. Before a worker's first start, nothing retains the events after its snapshot.
        self._query(self._copies.claim, state, resync, force=True)
        return Runner(
            copy,
            self._copies,
            state,
            resync,
            transaction=self._processor.transaction,
            channel=self._transport.streams.snapshots,
            outboxes=partial(self._active_outboxes, copy),
        )

    def _step(self, runner: Runner) -> float:
        try:
            delay = runner.step()
        except Superseded:
            raise Unfinished("another resync has replaced it, or the table's primary key has changed") from None
        if runner.resync.is_stalled:
            raise Unfinished(runner.delay)
        return delay

    def _states(self, copy: KeptCopy) -> list[State]:
        return [state for state in self._query(self._copies.survey, []).states if state.topic == copy.topic]

    def _active_outboxes(self, copy: KeptCopy) -> list[str]:
        return self._query(active_outboxes, self._copies, self._transport, self._transport.streams.outboxes, copy.topic)
