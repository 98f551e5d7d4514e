"""Begin the resyncs that kept copies need, and run them between the worker's fetches.

Any worker may act on any copy: the row in ``consumer_copies`` is the only durable state. A worker takes one step per
fetch, so events keep flowing, and its resyncs take turns.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from consumer.copies.cascades import check_cascades
from consumer.copies.catalog import check_copies, parse_layout
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.phases import Phase, Resync
from consumer.copies.planning import can_learn_identity, due_resync, fit_of, resumed, used_fields
from consumer.copies.resync import Runner, Superseded
from consumer.copies.site import Site
from consumer.copies.state import Copies, Fit, State
from consumer.copies.statements import Transaction
from consumer.worker.context import WorkerContext
from consumer.worker.outboxes import OutboxTracker
from outbox import clock
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.loggers import Logger
from outbox.text.counts import format_count
from outbox.transport.copies import CopySummary
from outbox.transport.redis.outboxes import Recording

_log = Logger("consumer.worker")

#: Interval between surveys of the tables and their states.
_SURVEY_SECONDS: Final = 10.0
_RESTING_SURVEY_SECONDS: Final = 20.0

_Key = tuple[str, str]  # topic and outbox


class CopyKeeper:
    """Owns a worker's resyncs.

    Attributes:
        summaries: The copies as of the last survey, for the worker's report.
    """

    def __init__(self, context: WorkerContext, outboxes: OutboxTracker, transaction: Transaction) -> None:
        self._context = context
        self._consumer = context.consumer
        self._query = context.gateway.query
        self._outboxes = outboxes
        self._transaction = transaction
        self._copies = Copies(context.consumer.name, context.settings.schema_name)
        self._site = Site(self._copies, self._query, context.transport)
        self._tables: list[tuple[KeptCopy, str]] = []  # with their qualified names, once they are checked
        self._survey_timer = context.pace.timer()
        self._recordings: dict[str, dict[str, Recording]] = {}  # at the last survey
        self._runners: dict[_Key, Runner] = {}
        self._step_at: dict[_Key, float] = {}
        self.summaries: list[CopySummary] = []

    @property
    def due_at(self) -> float:
        """The monotonic time of the next step. A survey can wait for a read."""
        return min(self._step_at.values(), default=math.inf)

    def check_tables(self) -> None:
        """Check the tables once, on the connection that will write to them.

        Raises:
            SettingsError: See `check_copies`.
        """
        if not self._tables:
            tables, errors = check_copies(self._consumer.name, self._consumer.copies, self._transaction)
            if errors:
                raise next(iter(errors.values()))
            self._tables = list(tables.items())
            self._survey()  # so that the first report lists the copies, even if the consumer is paused

    def run_due(self) -> None:
        """Survey the copies if that is due, and take the step that is most overdue."""
        if self._survey_timer.is_due() or self._outboxes.recordings != self._recordings:
            self._survey()
        if self.due_at <= clock.monotonic():
            self._step(min(self._step_at, key=self._step_at.__getitem__))

    def release(self) -> None:
        """Let other workers take the resyncs over at once."""
        with suppress(DatabaseUnavailable):
            for (topic, outbox), runner in self._runners.items():
                self._query(self._copies.release, topic, outbox, runner.resync.runner)

    # --- surveys ---

    def _survey(self) -> None:
        survey = self._query(self._copies.survey, self._tables)
        states: list[State] = []
        for (copy, name), description in zip(self._tables, survey.descriptions, strict=True):
            stored = {state.outbox: state for state in survey.states if state.topic == copy.topic}
            states += self._survey_copy(copy, name, description, stored)
        self.summaries = [state.summary() for state in states]
        self._recordings = dict(self._outboxes.recordings)
        self._survey_timer.reset(_SURVEY_SECONDS, _RESTING_SURVEY_SECONDS)

    def _survey_copy(
        self, copy: KeptCopy, name: str, description: str | None, stored: dict[str, State]
    ) -> Iterator[State]:
        """Update a copy's states, begin the resyncs that are due, and yield the states."""
        sources = self._sources(copy.topic, stored)
        for outbox in stored.keys() - sources.keys():
            self._query(self._copies.delete, copy.topic, outbox)
        for outbox, source in sources.items():
            state = stored.get(outbox)
            layout = None
            try:
                layout = parse_layout(copy, description)
                if layout.may_have_triggers:
                    self._query(check_cascades, layout.oid, name, [table for _, table in self._tables])
                fit = fit_of(copy, layout, source, state)
            except SettingsError as error:
                fit = Fit(name, copy.type, source, mismatch=str(error), former=sorted(used_fields(state)))
            if state is None or state.fit != fit or not state.begun_seconds:  # a stored row may lack begun_at
                self._query(self._copies.store_fit, copy.topic, outbox, fit)
                self._log_fit(fit)
                state = self._query(self._copies.state, copy.topic, outbox, fit)
            if source and can_learn_identity(state, source):
                self._query(self._copies.store_identity, copy.topic, outbox, source.identity)
            if layout and source and not fit.mismatch and (copy.topic, outbox) not in self._runners:
                state = self._claim_if_due(copy, layout, source, state)
            yield state

    def _sources(self, topic: str, stored: dict[str, State]) -> dict[str, Recording | None]:
        """Return each outbox's description. Redis may have lost it. Without any, the copy still gets a state."""
        sources = {outbox: state.fit.source for outbox, state in stored.items() if state.fit.source}
        sources |= self._outboxes.recordings.get(topic, {})
        retired = self._outboxes.retired(topic)
        active: dict[str, Recording | None] = {name: each for name, each in sources.items() if name not in retired}
        return active or {"": None}

    def _claim_if_due(self, copy: KeptCopy, layout: Layout, source: Recording, state: State) -> State:
        if state.is_claimed:
            return state
        resync: Resync | None
        if state.resync:
            resync = resumed(state.resync, layout, is_recent=state.is_recent)
            complete = None
        else:
            is_deploying = self._site.is_deploying(state, layout, source)
            resync = due_resync(state, layout, source, is_deploying=is_deploying)
            complete = layout.identities(source.fields)
        if resync is None or not self._query(self._copies.claim, state, resync, complete=complete):
            return state
        key = copy.topic, state.outbox
        self._runners[key] = Runner(copy, self._site, self._transaction, state, resync)
        self._step_at[key] = 0.0
        extra = {"action": "resync_begun", "topic": copy.topic, "cause": resync.cause}
        cause = "restore or migration" if resync.cause == "restore" else resync.cause
        _log.info("comparing the copy %s with its source (%s)", copy.table, cause, extra=extra)
        return replace(state, resync=resync, is_claimed=True, begun_seconds=0.0, discarded_seconds=None)

    # --- steps ---

    def _step(self, key: _Key) -> None:
        runner = self._runners[key]
        earlier = runner.resync
        try:
            delay = runner.step()
        except Superseded:
            self._forget(key)
            return
        except DatabaseUnavailable:  # the step may have committed, so the next survey reads the state again
            self._forget(key)
            raise
        self._step_at[key] = clock.monotonic() + delay
        resync = runner.resync
        if not delay:
            self._context.pace.wake()
        if resync.is_stalled and (resync.wait, resync.detail) != (earlier.wait, earlier.detail):
            extra = {"action": "resync_stalled", "topic": runner.copy.topic}
            _log.warning("cannot compare the copy %s with its source: %s", runner.copy.table, runner.delay, extra=extra)
        if resync.phase is Phase.FINISHED:
            self._forget(key)
            _log_outcome(runner.copy, resync)

    def _forget(self, key: _Key) -> None:
        del self._runners[key]
        del self._step_at[key]
        self._survey_timer.trigger()

    def _log_fit(self, fit: Fit) -> None:
        if fit.mismatch:
            _log.error("cannot keep the copy %s: %s", fit.table, fit.mismatch, extra={"action": "copy_unfit"})
        elif fit.frozen:
            text = "cannot keep the copy %s: its source no longer publishes a field for %s"
            _log.error(text, fit.table, ", ".join(fit.frozen), extra={"action": "copy_unfit"})
        elif fit.absent:
            _log.warning(
                "the source of the copy %s publishes no field for these columns, which keep their values: %s. Ask the "
                "producer to list them, or leave them out with keep_copy(columns=[…])",
                fit.table,
                ", ".join(fit.absent),
                extra={"action": "copy_fields_absent"},
            )


def _log_outcome(copy: KeptCopy, resync: Resync) -> None:
    found = resync.differences
    extra = {"action": "resync_finished", "topic": copy.topic, "cause": resync.cause}
    if resync.is_fill and not found.extra:  # only the other message states deletions
        written = format_count(found.missing + found.different + found.behind, "row")
        _log.info("the fill of the copy %s has written %s", copy.table, written, extra=extra)
    else:
        text = "compared the copy %s with its source, and corrected %d missing, %d extra and %d different rows"
        _log.info(text, copy.table, found.missing, found.extra, found.different, extra=extra)
    if found.kept:
        text = "the copy %s has %s that its source lacks. To delete such rows, run `consumer resync`"
        extra = {"action": "copy_rows_kept", "topic": copy.topic}
        _log.warning(text, copy.table, format_count(found.kept, "row"), extra=extra)
    if found.rejected:
        text = "the copy %s could not store or delete %s, starting with key %r: %s"
        extra = {"action": "copy_rows_rejected", "topic": copy.topic}
        _log.error(text, copy.table, format_count(found.rejected, "row"), found.rejected_key, resync.error, extra=extra)
    if found.undone:
        text = "the copy %s still has %s, because a trigger or rule of the table undid the correction"
        extra = {"action": "copy_rows_undone", "topic": copy.topic}
        _log.warning(text, copy.table, format_count(found.undone, "wrong row"), extra=extra)
    if resync.shared_with:
        text = "the copy %s was not searched for extra rows, because the table also keeps %s. Give each its own table"
        extra = {"action": "copy_not_swept", "topic": copy.topic}
        _log.warning(text, copy.table, ", ".join(resync.shared_with), extra=extra)
    if resync.outboxes:
        text = "the copy %s was not searched for extra rows, because several outboxes publish topic %s"
        _log.info(text, copy.table, copy.topic, extra={"action": "copy_not_swept", "topic": copy.topic})
