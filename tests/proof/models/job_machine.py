"""Enqueue, replace, cancel and requeue jobs, rename schedules and change the clock; compare with `job_promises`."""

from __future__ import annotations

import os
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import ClassVar, Literal
from unittest import mock

from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from consumer import Consumer, Envelope, Reject
from consumer.jobs import cancel_job
from consumer.ledger import Operations, Selection
from consumer.operations import dead_letters
from consumer.operations.pauses import set_paused
from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from outbox.settings import RelaySettings
from tests.proof.models.job_application import NAME, SCHEDULES, TASK, Application, Release, Watcher, create_tables
from tests.proof.models.job_promises import PERIOD_SECONDS, Call, Calls, Ending, Ticks
from tests.proof.models.running import FaultMachine, one_of
from tests.proof.models.sandbox import Clock
from tests.proof.models.server_clocks import ClockedSandbox
from tests.proof.models.stepped import SteppedRelay, SteppedWorker

#: The batch size of each worker. The first leaves due jobs to the second, which connects through PgBouncer.
WORKERS = {"direct": 1, "pooled": 5}
_IN_HANDLER = "in a handler"
#: Longer than a retry's delay, a claim, and the interval at which a worker checks its schedules.
_ROUND_SECONDS = 70
#: The documented time within which a pause takes effect.
_PAUSE_SECONDS = 2
#: The time from a call's due time to its expiry.
_EXPIRY_SECONDS = 600
#: Keeps the real time that an example takes from deciding whether a tick is due.
_AFTER_TICK_SECONDS = 10

#: In seconds. The relay keeps a copy of a job that is due in more than an hour.
_DELAYS = st.sampled_from([300, 2 * PERIOD_SECONDS])
_KEYS = st.sampled_from(["a", "b"])
#: How a job's first attempt ends.
_ENDINGS = st.sampled_from(["returns", "returns", "fails", "rejects"])
_SCHEDULES = st.sampled_from(list(SCHEDULES))
#: In seconds. The second exceeds the day for which a removed schedule's progress is kept.
_CLOCK_ERRORS = st.sampled_from([5 * PERIOD_SECONDS, 26 * PERIOD_SECONDS, -3 * PERIOD_SECONDS])


def _time(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


class JobMachine(FaultMachine):
    """Two workers run a task and two schedules. Redis's clock is always right, and PostgreSQL's can be wrong."""

    WORK = ("enqueue", "replace", "cancel", "iterate", "worker_is_frozen", "worker_resumes", "time_passes")
    ALWAYS = ("worker_starts", "dead_letters_are_requeued", "consumer_is_resumed", "clock_is_corrected")
    PAIRS = (("function_is_renamed", "release_is_rolled_back"),)
    sandbox: ClassVar[ClockedSandbox]
    prepare = staticmethod(create_tables)

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self._stack = ExitStack()
        self._stack.enter_context(self.clock.installed("outbox.scheduler", "outbox.relay", "consumer.worker"))
        self.sandbox.begin()
        self.db = self._stack.enter_context(self.sandbox.connect())
        self.redis_clock = self.sandbox.redis_clock()
        self.database_clock = self.sandbox.database_clock(self.db)
        self._align_server_clocks()
        self.calls = Calls()
        self.ticks = {name: Ticks(name, self._now, catch_up=catch_up) for name, catch_up in SCHEDULES.items()}
        self.job_ids: list[uuid.UUID] = []  # by the call's number
        self.started: dict[uuid.UUID, tuple[str, int]] = {}  # the source and number of each job that has started
        self.endings: dict[object, list[Ending]] = defaultdict(list)  # of the next runs, by call number or schedule
        self.violations: list[AssertionError] = []  # found in a handler, where the worker would catch them
        self.runs = 0
        self.clock_error = 0
        self.latest_database_time = self._now
        self.paused = False
        self.frozen_before_pause: set[str] = set()
        self.releases = [Release()]  # the last is the current one
        self.proven = {Release()}  # releases with which a worker has started
        self.workers: dict[str, SteppedWorker] = {}
        self.producer = self._application(self.sandbox.url(), Release(), lambda *_: nullcontext())
        self.relay = SteppedRelay(RelaySettings(database_url=self.sandbox.url(), redis_url=self.sandbox.redis_url))
        self._stack.callback(self.relay.kill)
        for name in WORKERS:
            self.worker_starts(name)

    def teardown(self) -> None:
        try:
            self.drain_and_check()
        finally:
            for each in self.workers.values():
                each.kill()
            self._stack.close()

    # --- the application

    def _application(self, url: str, release: Release, watch: Watcher) -> Application:
        application = Application(url, release, watch)
        self._stack.callback(application.engine.dispose)
        return application

    @contextmanager
    def _watch(
        self, worker: str, reach: Callable[[str], None], job: Envelope, source: str, number: int
    ) -> Iterator[None]:
        """Report a run to the model, let its worker be suspended, and end it as planned."""
        self.runs += 1
        self.started[job.id] = source, number
        try:
            if source == TASK:
                self.calls.start(number, self._now, self.database_clock.now)
            else:
                self.ticks[source].start(number, self._read_database_clock())
            assert not self.paused or worker in self.frozen_before_pause, f"{source} started during a pause"
        except AssertionError as violation:
            self.violations.append(violation)
        ending: Ending = "fails"
        try:
            yield
            reach(_IN_HANDLER)
            planned = self.endings[number if source == TASK else source]
            ending = planned.pop(0) if planned else "returns"
        finally:
            model = self.calls if source == TASK else self.ticks[source]
            model.end(number, ending)
        if ending != "returns":
            raise (Reject if ending == "rejects" else ValueError)("a bug")

    # --- calls

    @rule(key=st.none() | _KEYS, delay=st.none() | _DELAYS, ending=_ENDINGS, expires=st.booleans())
    def enqueue(self, key: str | None, delay: int | None, ending: Ending, expires: bool) -> None:
        run_at = None if delay is None else self._now + delay
        expires_at = (run_at or self._now) + _EXPIRY_SECONDS if expires else None
        number = len(self.job_ids)
        task = self.producer.remind.using(unique=key, run_at=_time(run_at), expires=_time(expires_at))
        with self.producer.engine.begin() as connection:
            self.job_ids.append(task.enqueue(connection, number))
        self.endings[number].append(ending)
        self.calls.enqueue(Call(key, run_at, expires_at))
        self.calls.database_clock_reads(self.database_clock.now)

    def _unique_calls(self) -> list[Call]:
        return [call for call in self.calls.calls if call.key]

    @precondition(lambda self: self._unique_calls())
    @rule(delay=_DELAYS, ending=_ENDINGS, expires=st.booleans())
    def replace(self, delay: int, ending: Ending, expires: bool) -> None:
        """Move the latest unique call to another time."""
        self.enqueue(self._unique_calls()[-1].key, delay, ending, expires)

    @rule(key=_KEYS, delay=st.none() | _DELAYS)
    def enqueue_is_rolled_back(self, key: str, delay: int | None) -> None:
        """The call replaces nothing. If it ran, it would take effect as a call that the model does not have."""
        run_at = None if delay is None else self._now + delay
        with self.producer.engine.connect() as connection:
            connection.begin()
            self.producer.remind.using(unique=key, run_at=_time(run_at)).enqueue(connection, 1_000_000)
            connection.rollback()

    @precondition(lambda self: self.job_ids)
    @rule(age=st.sampled_from([0, 0, 1, 2]))
    def cancel(self, age: int) -> None:
        """Cancel the latest call, or the one that is `age` calls older."""
        number = max(0, len(self.job_ids) - 1 - age)
        with mock.patch.dict(os.environ, DATABASE_URL=self.sandbox.url(), REDIS_URL=self.sandbox.redis_url):
            succeeded = cancel_job(self.producer.consumer, self.job_ids[number])
        self.calls.cancel(number, succeeded, may_be_claimed=bool(self._frozen()))

    # --- the workers

    def _running(self) -> list[str]:
        return [name for name, each in self.workers.items() if not each.stopped]

    def _frozen(self) -> list[str]:
        return [name for name, each in self.workers.items() if each.stopped]

    def _absent(self) -> list[str]:
        return [name for name in WORKERS if name not in self.workers]

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()))
    def iterate(self, name: str, stop_at: str | None = None) -> None:
        """Publish, and let the worker fetch twice, because its retries and its queue take turns."""
        self.relay.iterate()
        for _ in range(2):
            if not self.workers[name].stopped:
                self.time_passes(1)
                self.workers[name].iterate(stop_at)

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()))
    def worker_is_frozen(self, name: str) -> None:
        """Suspend the worker in the next function that it runs."""
        self.iterate(name, _IN_HANDLER)

    @precondition(lambda self: self._frozen())
    @rule(name=one_of(lambda self: self._frozen()))
    def worker_resumes(self, name: str) -> None:
        self.workers[name].resume()
        self.frozen_before_pause.discard(name)

    @precondition(lambda self: self.workers)
    @rule(name=one_of(lambda self: self.workers), how=st.sampled_from(["gracefully", "killed"]))
    def worker_stops(self, name: str, how: Literal["gracefully", "killed"]) -> None:
        worker = self.workers.pop(name)
        if how == "killed":
            worker.kill()
        else:
            worker.shut_down()
        self.frozen_before_pause.discard(name)

    @precondition(lambda self: self._absent())
    @rule(name=one_of(lambda self: self._absent()))
    def worker_starts(self, name: str) -> None:
        """Start the current release. If it is refused, the operator states the old names in ``type``."""
        release = self.releases[-1]
        try:
            self._start(name, release)
        except SettingsError as refusal:
            self.workers.pop(name).kill()
            assert release not in self.proven, f"a release that has run before was refused: {refusal}"
            assert "type=" in str(refusal), f"the refusal names no remedy: {refusal}"
            self.releases[-1] = release.with_types()
            self._start(name, self.releases[-1])
        self.proven.add(self.releases[-1])

    def _start(self, name: str, release: Release) -> None:
        url = self.sandbox.url(pooled=name == "pooled")

        def consumer(reach: Callable[[str], None]) -> Consumer:
            return self._application(url, release, partial(self._watch, name, reach)).consumer

        settings = ConsumerSettings(
            database_url=url, redis_url=self.sandbox.redis_url, batch_size=WORKERS[name], block_seconds=0.001
        )
        self.workers[name] = SteppedWorker(settings, consumer)
        self.iterate(name)

    # --- deployments

    @rule(schedule=_SCHEDULES, downtime=st.sampled_from([None, 0, 3 * PERIOD_SECONDS]))
    def function_is_renamed(self, schedule: str, downtime: int | None) -> None:
        self.releases.append(self.releases[-1].renamed(schedule))
        self._deploy(downtime)

    @precondition(lambda self: len(self.releases) > 1)
    @rule(downtime=st.sampled_from([None, 0, 3 * PERIOD_SECONDS]))
    def release_is_rolled_back(self, downtime: int | None) -> None:
        self.releases.pop()
        self._deploy(downtime)

    def _deploy(self, downtime: int | None) -> None:
        """Restart the second worker beside the first, or both after `downtime` seconds."""
        names = ["pooled"] if downtime is None else list(WORKERS)
        for name in names:
            if name in self.workers:
                self.worker_stops(name, "gracefully")
        self.time_passes(downtime or 0)
        for name in names:
            self.worker_starts(name)

    # --- time

    @property
    def _now(self) -> float:
        return self.redis_clock.now

    def _align_server_clocks(self) -> None:
        """Begin just after a tick, so that the real time of day does not change an example."""
        start = (time.time() // PERIOD_SECONDS + 1) * PERIOD_SECONDS + _AFTER_TICK_SECONDS
        for clock in (self.redis_clock, self.database_clock):
            clock.move(round(start - clock.now))

    @rule(seconds=st.sampled_from([_ROUND_SECONDS, 400, PERIOD_SECONDS, 3 * PERIOD_SECONDS]))
    def time_passes(self, seconds: int) -> None:
        self.clock.now += seconds
        self.redis_clock.move(seconds)
        self._move_database_clock(seconds)

    def _move_database_clock(self, seconds: int) -> None:
        self._read_database_clock()
        self.database_clock.move(seconds)
        self._read_database_clock()

    def _read_database_clock(self) -> float:
        """Return the latest time that PostgreSQL's clock has ever shown."""
        now = self.database_clock.now
        self.calls.database_clock_reads(now)
        self.latest_database_time = max(self.latest_database_time, now)
        return self.latest_database_time

    @precondition(lambda self: not self.clock_error)
    @rule(seconds=_CLOCK_ERRORS)
    def clock_goes_wrong(self, seconds: int) -> None:
        self.clock_error = seconds
        self._move_database_clock(seconds)
        self.time_passes(_ROUND_SECONDS)

    @precondition(lambda self: self.clock_error)
    @rule()
    def clock_is_corrected(self) -> None:
        self._move_database_clock(-self.clock_error)
        self.clock_error = 0

    # --- operator actions

    @rule(
        schedule=_SCHEDULES, endings=st.lists(st.sampled_from(["rejects", "rejects", "fails"]), min_size=1, max_size=3)
    )
    def ticks_fail(self, schedule: str, endings: list[Ending]) -> None:
        """Make the schedule's next runs fail, and give each of them a period in which to do so."""
        self.endings[schedule] += endings
        for _ in endings:
            self.time_passes(PERIOD_SECONDS)
            for name in self._running():
                self.iterate(name)

    def _dead_letters(self) -> list[uuid.UUID]:
        return [job_id for (job_id,) in self.db.execute("SELECT event_id FROM dead_letters ORDER BY id")]

    @precondition(lambda self: self._dead_letters())
    @rule(only_newest=st.booleans())
    def dead_letters_are_requeued(self, only_newest: bool) -> None:
        before = self._dead_letters()
        operations = Operations(NAME)
        selection = Selection(events=tuple(before[-1:] if only_newest else before))
        list(dead_letters.requeue(self.db, operations, dead_letters.choose(self.db, operations, selection)))
        remaining = self._dead_letters()
        requeued = [self.started[job_id] for job_id in before if job_id not in remaining and job_id in self.started]
        for source, number in requeued:
            if source == TASK:
                self.calls.requeue(number)
        for name, ticks in self.ticks.items():
            ticks.requeue([number for source, number in requeued if source == name])

    @precondition(lambda self: not self.paused)
    @rule()
    def consumer_is_paused(self) -> None:
        """A frozen worker cannot notice the pause, so it may still run the jobs that it has fetched."""
        set_paused(self.db, Operations(NAME), paused=True)
        self.paused = True
        self.frozen_before_pause = set(self._frozen())
        self.time_passes(_PAUSE_SECONDS)

    @precondition(lambda self: self.paused)
    @rule()
    def consumer_is_resumed(self) -> None:
        set_paused(self.db, Operations(NAME), paused=False)
        self.paused = False

    # --- guarantees

    def effects(self, source: str) -> list[int]:
        return [number for (number,) in self.db.execute("SELECT number FROM effects WHERE source = %s", (source,))]

    @invariant()
    def system_matches_model(self) -> None:
        if self.violations:
            raise self.violations[0]
        self.calls.check_effects(self.effects(TASK))
        for name, ticks in self.ticks.items():
            ticks.check_effects(self.effects(name))

    def drain_and_check(self) -> None:
        """End every fault, let the schedules reach their next tick and every call become due, and check for losses."""
        self.system_matches_model()
        self.endings.clear()
        self.clock_is_corrected()
        self.consumer_is_resumed()
        for name in self._frozen():
            self.worker_resumes(name)
        for name in self._absent():
            self.worker_starts(name)
        self._settle()
        self._check_next_tick(after=self._now)
        # A retry's delay follows the clock by which it was set, and a tick that has run early must not run again.
        latest = max([self.latest_database_time, *(call.run_at or 0 for call in self.calls.calls)])
        if latest > self._now:
            self._check_next_tick(after=latest)
        self.calls.check_all_done(self.effects(TASK))

    def _check_next_tick(self, after: float) -> None:
        tick = (int(after) // PERIOD_SECONDS + 1) * PERIOD_SECONDS
        self.time_passes(tick - int(self._now) + _AFTER_TICK_SECONDS)
        self._settle()
        for name, ticks in self.ticks.items():
            ticks.check_all_done(self.effects(name), tick)

    def _settle(self) -> None:
        """Requeue and work until nothing runs. One worker is frozen while the other iterates, to invite an overlap."""
        first, second = WORKERS
        quiet = 0
        for _ in range(300):
            runs = self.runs
            if self._dead_letters():
                self.dead_letters_are_requeued(only_newest=False)
            self.worker_is_frozen(first)
            self.iterate(second)
            if self.workers[first].stopped:
                self.worker_resumes(first)
            self.system_matches_model()
            quiet = quiet + 1 if self.runs == runs else 0
            if quiet == 2:
                return
            if quiet:
                self.time_passes(_ROUND_SECONDS)
        raise AssertionError(f"did not become idle: {[each.error for each in self.workers.values()]}")
