"""Resync kept copies in the calling process, which needs only the consumer's database and Redis."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from consumer.copies.catalog import cascading_tables, check_copies, parse_layout
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.permits import refusal_to_write
from consumer.copies.phases import SENTENCES, Phase, Resync
from consumer.copies.planning import commanded_resync, fit_of
from consumer.copies.resync import SILENT_SECONDS, Checker, Runner, Superseded
from consumer.copies.site import Site
from consumer.copies.state import Copies, Fit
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
#: A worker that has just started, or has just lost Redis's data, saves its checkpoint within this many polls.
_CHECKPOINT_POLLS = 10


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
        unusable: The other copies, which `check_copies` has refused.
    """

    def __init__(self, consumer: Consumer, copies: Copies, processor: Processor, transport: Router) -> None:
        self._copies = copies
        self._transaction = processor.transaction
        self._query = processor.gateway.query
        self._transport = transport
        self._site = Site(copies, self._query, transport)
        self._is_workers_redis: bool | None = None
        self.tables, self.unusable = check_copies(consumer.name, consumer.copies, processor.transaction)

    def sources(self, copy: KeptCopy, stopping: Stop) -> dict[str, Recording]:
        """Return the description of each outbox's table, waiting for a relay if there is none yet.

        Raises:
            SettingsError: The copy is `unusable`.
            Unfinished: No relay describes one, or this Redis is not that of the consumer's workers.
        """
        if copy in self.unusable:
            raise self.unusable[copy]
        if self._is_workers_redis is None:
            self._is_workers_redis = self._await_checkpoint(stopping)
        if refusal := refusal_to_write(is_workers_redis=self._is_workers_redis):
            raise Unfinished(SENTENCES[refusal])
        deadline = clock.monotonic() + SILENT_SECONDS
        while True:
            sources = {state.outbox: state.fit.source for state in self._query(self._copies.states, copy.topic)}
            sources |= or_raise(self._transport.streams.outboxes.listings([copy.topic])[copy.topic]).recordings
            active = self._site.active_outboxes(copy.topic)
            if found := {outbox: source for outbox, source in sources.items() if source and outbox in active}:
                return found
            if clock.monotonic() >= deadline or stopping.wait(_POLL_SECONDS):
                raise Unfinished(
                    f"no relay answers for a recorded table on topic {copy.topic}. Check the topic's name, that the "
                    "producer has called outbox_record_changes, and that its relay is running"
                )

    def begin(
        self, copy: KeptCopy, outbox: str, source: Recording, *, is_check: bool = False, is_new_source: bool = False
    ) -> Runner:
        """Begin to compare a copy with one of its `sources`. Pass the result to `run`.

        Raises:
            SettingsError: The copy does not fit its source, or see `require_own_table`.
        """
        layout, fit = self.fit(copy, outbox, source)
        if fit.mismatch:
            raise SettingsError(f"cannot keep the copy {fit.table}: {fit.mismatch}")
        if not is_check:
            self.require_own_table(copy)
            self._query(self._copies.store_fit, copy.topic, outbox, fit)
        state = self._query(self._copies.state, copy.topic, outbox, fit)
        is_deploying = self._site.is_deploying(state, layout, source)
        resync = commanded_resync(state, layout, source, is_deploying=is_deploying)
        if is_check:
            return Checker(copy, self._site, self._transaction, state, resync, is_new_source=is_new_source)
        # It marks no column as complete. Before a worker's first start, nothing retains the events after its snapshot.
        self._query(self._copies.claim, state, resync, force=True)
        return Runner(copy, self._site, self._transaction, state, resync, is_new_source=is_new_source)

    def run(self, runner: Runner, stopping: Stop) -> Iterator[Resync]:
        """Yield the resync after each step. The last one has finished.

        If this ends early, a worker completes the resync without deleting extra rows, unless it is a check.

        Raises:
            Unfinished: It was stopped, or has stalled.
        """
        try:
            while True:
                delay = self._step(runner)
                yield runner.resync
                if runner.resync.phase is Phase.FINISHED:
                    return
                if stopping.wait(delay):
                    raise Unfinished("it was interrupted; a worker will finish it without deleting extra rows")
        finally:
            if not isinstance(runner, Checker):
                with suppress(DatabaseUnavailable):
                    self._query(self._copies.release, runner.copy.topic, runner.outbox, runner.resync.runner)

    def require_own_table(self, copy: KeptCopy) -> None:
        """Raise SettingsError if another topic is kept in the same table.

        `refusal_to_delete` protects its rows in any case. This lets the command fail before it has written anything.
        """
        table = self.tables[copy]
        if others := self._query(self._copies.keepers, copy.topic, table).shared_with:
            raise SettingsError(
                f"table {table} also keeps {', '.join(others)}, whose rows a resync would delete. Give each topic its "
                "own table. If this consumer has changed its topic, try again five minutes after its last old worker "
                "has stopped. Only if another consumer has been gone for an hour, and its rows should be deleted, run "
                "`consumer forget` with its name"
            )

    def fit(self, copy: KeptCopy, outbox: str, source: Recording) -> tuple[Layout, Fit]:
        states, [description] = self._query(self._copies.survey, [(copy, self.tables[copy])])
        stored = next((state for state in states if (state.topic, state.outbox) == (copy.topic, outbox)), None)
        layout = parse_layout(copy, description)
        return layout, fit_of(copy, layout, source, stored)

    def cascading_tables(self, copy: KeptCopy) -> list[str]:
        return self._query(cascading_tables, self.tables[copy])

    def _await_checkpoint(self, stopping: Stop) -> bool:
        for _ in range(_CHECKPOINT_POLLS):
            if self._site.is_workers_redis(self.tables):
                return True
            stopping.wait(_POLL_SECONDS)
        return False

    def _step(self, runner: Runner) -> float:
        try:
            delay = runner.step()
        except Superseded:
            raise Unfinished("another resync has replaced it, or the table's primary key has changed") from None
        if runner.resync.wait == "silence":
            raise Unfinished(f"{runner.delay}. Check that the producer's relay is running, and read its log")
        if runner.resync.is_stalled:
            raise Unfinished(runner.delay)
        return delay
