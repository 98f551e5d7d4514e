"""Restore, copy and move the databases of a running system, and lose Redis data; compare with `restore_promises`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar, Literal
from unittest import mock

from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from outbox import Event, record
from outbox.errors import RelayRefused, StaleConsumer, StaleRelay
from outbox.relay.recovery import backfill, succession
from tests.proof.models.deployment import LATE, OWN, TAKEOVER_SECONDS, TOPIC, Deployment, create_tables
from tests.proof.models.restore_promises import LateConsumer, Restores, Results
from tests.proof.models.running import FaultMachine, one_of
from tests.proof.models.sandbox import Clock, Sandbox
from tests.proof.models.stepped import DELAY_SECONDS, Stepped, SteppedWorker
from tests.support.clocks import age_consumer_tables, age_redis
from tests.support.proxy import Proxy, port_of, through

#: The workers of the event consumer, and all that use the database `OWN`.
BILLING = ("direct", "pooled")
OWN_WORKERS = (*BILLING, "jobs")
#: Further databases: the backup of `OWN`, a lagging standby, and the staging copies.
BACKUP, STANDBY, CONSUMER_COPY, OUTBOX_COPY = "backup", "standby", "consumer_copy", "outbox_copy"

RedisLoss = Literal["nothing", "everything", "the checkpoints", "the streams"]
_LOST_KEYS = {"everything": ["*"], "the checkpoints": ["*:checkpoints:*"], "the streams": ["*}", "*}:relay"]}


@dataclass(frozen=True, slots=True)
class _SavedRedis:
    keys: dict[bytes, bytes]
    settled_jobs: set[str]
    #: The disruptions that had been resolved. The checkpoints in `keys` can bring back any later one.
    consumer_disruptions: int


class RestoreMachine(FaultMachine):
    """A relay, and consumers with separate databases. An operator only dismisses gaps and repairs lost versions."""

    WORK = ("deliver", "record", "relay_iterates", "worker_iterates", "worker_resumes", "delay_elapses", "time_passes")
    ALWAYS = ("database_is_backed_up", "database_is_restored", "outbox_fails_over")
    PAIRS = (
        ("redis_is_saved", "redis_is_restored"),
        ("consumer_starts_on_copy", "copy_iterates"),
        ("late_consumer_starts", "outbox_is_rewritten"),
        ("late_consumer_starts", "database_is_moved"),
    )
    sandbox: ClassVar[Sandbox]
    prepare = staticmethod(create_tables)

    def __init__(self) -> None:
        super().__init__()
        self.clock, self.model = Clock(), Restores()
        self._stack = ExitStack()
        self._stack.enter_context(self.clock.installed("outbox.scheduler", "outbox.relay", "consumer.worker"))
        self._stack.enter_context(_lease_expiry(1e6))
        self.sandbox.begin()
        self.sandbox.clone("", OWN)
        self.system = Deployment(self.sandbox, self.model.jobs.run)
        self.relay = self.system.relay()
        self.workers = {name: self.system.worker(name) for name in OWN_WORKERS}
        self.copy_worker: SteppedWorker | None = None
        self.has_backup = False
        self.saved: _SavedRedis | None = None
        self.deliver(2)  # reaches every lane
        self.drain_and_check()  # the relay retains events only for groups that it has seen

    def teardown(self) -> None:
        try:
            self.drain_and_check()
        finally:
            self._stop_copy()
            for each in (self.relay, *self.workers.values()):
                each.kill()
            self._stack.close()

    # --- normal work

    @rule(number=st.integers(1, 4))
    def record(self, number: int) -> None:
        """Commit some events, a new version of a customer, and a job."""
        self.model.commit(self.system.record_events(number))
        self.model.jobs.committed.add(self.system.record_job())

    @rule(number=st.integers(1, 4))
    def deliver(self, number: int) -> None:
        """Record, publish and consume. Then let the relay store the acknowledgements and trim."""
        self.record(number)
        self.relay_iterates()
        self._workers_iterate()
        self.relay_iterates()

    @rule()
    def relay_iterates(self) -> None:
        self.clock.now += 10
        self._iterate_relay()

    def _iterate_relay(self) -> bool:
        """Return whether the relay was idle."""
        unread = self.system.unread("billing")
        counts = self.relay.iterate()
        if counts is None or counts.standing_by or counts.behind:
            return False
        self.model.losses.notice(unread)
        return not (counts.sealed or counts.repaired)

    def _relay_catches_up(self) -> None:
        with _lease_expiry(0):  # the relays of any other database have stopped
            for _ in range(10):
                self.clock.now += 10
                if self._iterate_relay():
                    return
        raise AssertionError(f"the relay did not catch up: {self.relay.error!r}")

    def _running(self) -> list[str]:
        return [name for name, each in self.workers.items() if not each.stopped]

    def _stopped(self) -> list[str]:
        return [name for name, each in self.workers.items() if each.stopped]

    @rule(name=one_of(lambda self: self._running()))
    def worker_iterates(self, name: str) -> None:
        self.workers[name].iterate()

    def _workers_iterate(self) -> None:
        for name in self._running():
            self.worker_iterates(name)

    @precondition(lambda self: self._stopped())
    @rule(name=one_of(lambda self: self._stopped()))
    def worker_resumes(self, name: str) -> None:
        self.workers[name].resume()

    @rule()
    def delay_elapses(self) -> None:
        """Make the delayed acknowledgements due, without letting a claim expire."""
        self.clock.now += DELAY_SECONDS

    @rule(seconds=st.sampled_from([TAKEOVER_SECONDS // 2, 2 * TAKEOVER_SECONDS]))
    def time_passes(self, seconds: int) -> None:
        """Advance time for the processes, Redis and the consumers' databases."""
        age_redis(self.sandbox.redis, seconds)
        for database in (OWN, CONSUMER_COPY) if self.copy_worker else (OWN,):
            with self.sandbox.connect(database) as connection:
                age_consumer_tables(connection, seconds)
        self.clock.now += seconds  # last, so that what renewal threads then write is not aged

    # --- worker faults

    @rule(name=st.sampled_from(BILLING), at=st.sampled_from(SteppedWorker.POINTS))
    def worker_is_frozen(self, name: str, at: str) -> None:
        """Suspend an event worker at `at`. A job that is interrupted would rightly run again."""
        if not self.workers[name].stopped:
            self.record(3)
            self.relay_iterates()
            self.workers[name].iterate(at)

    @rule(name=st.sampled_from(OWN_WORKERS))
    def worker_is_replaced(self, name: str) -> None:
        self.workers[name].kill()
        self.workers[name] = self.system.worker(name)

    # --- Redis data loss

    @rule(loss=st.sampled_from(list(_LOST_KEYS)))
    def redis_loses(self, loss: RedisLoss) -> None:
        for pattern in _LOST_KEYS.get(loss, ()):
            for key in self.sandbox.redis.keys(pattern):
                self.sandbox.redis.delete(key)
            self.model.jobs.lose_acknowledgements()
        if loss in ("everything", "the streams"):
            self.model.losses.lose_entries()

    @rule()
    def redis_restarts(self) -> None:
        self.sandbox.restart_redis()

    @rule()
    def redis_is_saved(self) -> None:
        resolved = self.model.consumer_disruptions - self.model.is_consumer_disrupted
        self.saved = _SavedRedis(self.sandbox.save_redis(), set(self.model.jobs.settled), resolved)

    @precondition(lambda self: self.saved)
    @rule()
    def redis_is_restored(self) -> None:
        """Revert to the saved state, as after a crash or a failover to a lagging replica."""
        assert self.saved is not None
        self.sandbox.restore_redis(self.saved.keys)
        self.sandbox.restart_redis()
        self.model.jobs.settled = set(self.saved.settled_jobs)
        self.model.jobs.lose_acknowledgements()
        self.model.losses.lose_entries()
        if self.saved.consumer_disruptions < self.model.consumer_disruptions:
            self._disrupt_consumer()

    # --- restores and moves

    @rule()
    def database_is_backed_up(self) -> None:
        self.sandbox.clone(OWN, BACKUP)
        self.has_backup = True

    @precondition(lambda self: self.has_backup)
    @rule(stopped=st.booleans(), loss=st.sampled_from(["nothing", "nothing", *_LOST_KEYS]))
    def database_is_restored(self, stopped: bool, loss: RedisLoss) -> None:
        """Restore the consumers' database while their workers are stopped or running."""
        self._restore(BACKUP, stopped)
        self.redis_loses(loss)

    def _restore(self, source: str, stopped: bool) -> None:
        for name in OWN_WORKERS if stopped else ():
            self.worker_is_replaced(name)
        self.sandbox.clone(source, OWN)
        self._disrupt_consumer()

    def _disrupt_consumer(self) -> None:
        self.model.disrupt_consumer(self.system.results(OWN).effects)

    @rule(database=st.sampled_from(["", OWN]))
    def database_is_moved(self, database: str) -> None:
        """Dump and restore the outbox's or the consumers' database while the processes keep running."""
        if not database:
            self.model.disrupt_outbox()
        self.sandbox.move(database)

    @rule()
    def outbox_is_rewritten(self) -> None:
        """Give the batches new row versions, as pg_repack does. The relay treats that as a move."""
        self.model.jobs.lose_acknowledgements()
        with self.sandbox.connect() as connection:
            connection.execute("UPDATE outbox_batch SET seq = seq")

    # --- failovers

    @rule(versions=st.integers(1, 2), read=st.booleans(), noticed=st.booleans())
    def outbox_fails_over(self, versions: int, read: bool, noticed: bool) -> None:
        """Promote a standby that lacks published events, including `versions` versions of each customer.

        Args:
            read: The workers run before the failover.
            noticed: The relay takes over at once. Otherwise it waits for the lease while the workers continue.
        """
        self._relay_catches_up()  # a standby that lacks an epoch needs an operator
        self.sandbox.clone("", STANDBY)
        lost = [self.system.record_events(number) for number in (1, 2) * versions]
        self._relay_catches_up()
        for _ in range(2 * versions if read else 0):
            self._workers_iterate()
        self.sandbox.clone(STANDBY, "")
        with self.sandbox.connect() as connection:
            connection.execute("UPDATE outbox_epoch SET timeline = timeline - 1")  # the server's timeline appears new
        for commit in lost:
            self.model.losses.lose(commit)
        self.model.disrupt_outbox()
        if noticed:
            self._relay_catches_up()

    @rule()
    def server_freezes_during_handler(self) -> None:
        """A worker that hangs on a frozen server must not delay the workers of the promoted, lagging standby."""
        self.drain_and_check()
        self.sandbox.clone(OWN, STANDBY)
        with self._hung_worker():
            self._restore(STANDBY, stopped=True)
            commit = self.system.record_events(2)
            self.model.commit(commit)
            for _ in range(10):
                self.time_passes(TAKEOVER_SECONDS + 1)
                time.sleep(0.1)  # lets the hung worker's threads run; correct code passes however long they take
                self.relay_iterates()
                self._workers_iterate()
                errors = [self.workers[name].error for name in BILLING]
                if not any(errors) and set(commit.events) <= self.system.results(OWN).effects.keys():
                    return
            raise AssertionError(f"new events wait for a worker that cannot reach its database: {errors}")

    @contextmanager
    def _hung_worker(self) -> Iterator[None]:
        """Run a worker that is in a handler, and whose server has stopped responding while Redis still does."""
        url = self.sandbox.url(OWN)
        with Proxy(port_of(url)) as proxy:
            # Its threads sleep in real time, for a fraction of the takeover period.
            worker = self.system.worker("direct", renews=True, database_url=through(proxy, url), takeover_seconds=0.05)
            try:
                self.record(1)
                self.relay_iterates()
                worker.iterate("in a handler")
                assert worker.stopped, f"no handler started: {worker.error!r}"
                proxy.deaf = True
                yield
            finally:
                proxy.close()
                worker.kill()

    # --- late consumers

    @precondition(lambda self: not self.model.late)
    @rule(dismissed=st.booleans())
    def late_consumer_starts(self, dismissed: bool) -> None:
        """Add a consumer after the earlier events were trimmed. It waits for a dismissal, unless 0.8.0 started it."""
        self.drain_and_check()
        self.saved = None  # a Redis from before the start would offer the trimmed events to the new group
        self.sandbox.clone("template", LATE)
        late = self.model.late = LateConsumer(self.model.committed - self.system.unread("audit"))
        self.workers["late"] = self.system.worker("late")
        self._drain()
        if not dismissed:
            with self.sandbox.connect(LATE) as connection:
                connection.execute("UPDATE consumer_gaps SET cause = 'late' WHERE state = 'skipped'")
        elif self.system.results(LATE).has_gap("skipped"):  # retention may have left nothing to report
            self.system.dismiss_gaps("audit", LATE)
            late.is_dismissed = True
        self.drain_and_check()

    # --- retention and idle periods

    @rule()
    def retention_passes(self) -> None:
        self._expire(during_backfill=False)

    def _expire(self, *, during_backfill: bool) -> None:
        """Let every event reach the retention age while only jobs are being processed."""
        self.system.age_outbox()
        self.model.age(during_backfill=during_backfill)
        self.model.jobs.committed.add(self.system.record_job())  # the newest batch and partition are always kept
        for _ in range(3):
            self.clock.now += 60
            self.relay_iterates()
            self.worker_iterates("jobs")

    @rule()
    def retention_passes_during_backfill(self) -> None:
        """Events that an open gap needs are kept past the retention age."""
        self.drain_and_check()
        self.database_is_backed_up()
        for _ in range(2):
            self.deliver(4)
        self.drain_and_check()
        self.database_is_restored(stopped=True, loss="nothing")
        for _ in range(2):
            self.time_passes(TAKEOVER_SECONDS + 1)
            self._workers_iterate()
        assert ("pending", "restored") in self.system.results(OWN).gaps, "the restore was not detected"
        with mock.patch.object(backfill, "_PAGE_EVENTS", 1):
            self._expire(during_backfill=True)

    @rule(gracefully=st.booleans(), redis_restarts=st.booleans())
    def consumer_scales_to_zero(self, gracefully: bool, redis_restarts: bool) -> None:
        """The event consumer stops right after its last event, and starts again when retention has passed."""
        self.drain_and_check()
        self.deliver(2)
        for name in BILLING:
            worker = self.workers[name]
            if gracefully:
                worker.shut_down()
            else:
                worker.kill()
            self.workers[name] = self.system.worker(name)
        self.time_passes(2 * TAKEOVER_SECONDS)
        self._expire(during_backfill=False)
        if redis_restarts:
            self.redis_restarts()

    # --- copies

    @rule()
    def consumer_starts_on_copy(self) -> None:
        """A worker on a copy is refused while production is running."""
        self.drain_and_check()
        self.sandbox.clone(OWN, CONSUMER_COPY)
        self.model.has_run_copy = True
        before = self.system.results(CONSUMER_COPY).effects
        self.copy_worker = self.system.worker("direct", database_url=self.sandbox.url(CONSUMER_COPY))
        for _ in range(2):
            self.deliver(2)
            self._expect_refusal(self.copy_worker, StaleConsumer)
        assert self.system.results(CONSUMER_COPY).effects == before, "the copy has applied production's events"

    @precondition(lambda self: self.copy_worker)
    @rule()
    def copy_iterates(self) -> None:
        """The copy may take over if production is silent or Redis has lost data. Production must still lose nothing."""
        assert self.copy_worker
        self.copy_worker.iterate()
        if self.copy_worker.error is None:
            self._disrupt_consumer()

    @rule(loss=st.sampled_from(["nothing", "everything"]))
    def relay_starts_on_copy(self, loss: RedisLoss) -> None:
        """A relay on a copy is refused while production is running, and stays refused if Redis then loses its data."""
        self.drain_and_check()
        self.sandbox.clone("", OUTBOX_COPY)
        with self.sandbox.connect(OUTBOX_COPY) as connection, connection.transaction():
            record(connection, Event(topic=TOPIC, type="paid", key="staging", payload=0))
        copy = self.system.relay(OUTBOX_COPY)
        try:
            for lost in ("nothing", loss):
                self.deliver(1)
                self.redis_loses(lost)
                self._expect_refusal(copy, RelayRefused)
        finally:
            copy.kill()
        self.relay_iterates()
        assert self.relay.error is None, f"production's relay failed: {self.relay.error!r}"

    def _expect_refusal(self, process: Stepped, error: type[Exception]) -> None:
        self.record(2)
        if isinstance(process, SteppedWorker):
            self.relay_iterates()
        process.iterate()
        assert isinstance(process.error, error), f"a process on a copy was not refused: {process.error!r}"

    def _stop_copy(self) -> None:
        if self.copy_worker:
            self.copy_worker.kill()
        self.copy_worker = None

    # --- guarantees

    def _results(self) -> tuple[Results, Results | None]:
        return self.system.results(OWN), self.system.results(LATE) if self.model.late else None

    def _errors(self) -> dict[str, Any]:
        return {name: each.error for name, each in {"relay": self.relay, **self.workers}.items() if each.error}

    @invariant()
    def system_matches_model(self) -> None:
        self._check(*self._results())

    def _check(self, own: Results, late: Results | None) -> None:
        self.model.check_effects(own, late)
        refusals = {name: each for name, each in self._errors().items() if isinstance(each, StaleConsumer | StaleRelay)}
        self.model.check_no_false_refusal(own, refusals)

    @rule()
    def drain_and_check(self) -> None:
        """Stop any copy, run production until it is idle, and check that nothing is missing and every alarm is true."""
        self._stop_copy()
        for name in self._stopped():
            self.workers[name].resume()
        own, late = self._drain()
        self.model.check_complete(own, late)  # before a repair, which would also republish missing events
        rows = self.model.projectable(own, self.system.business_rows())
        if self.model.losses.needs_repair(own, rows):
            self.system.repair()
            own, late = self._drain()
        self.model.losses.check_projection(own, rows)
        self.model.check_alarms(own, late, self.system.problems())
        for consumer in self.system.consumers_with_expired_gaps():
            self.system.dismiss_gaps(consumer, OWN)
        self.model.settle(own)

    def _drain(self) -> tuple[Results, Results | None]:
        quiet = 0
        for _ in range(60):
            self.time_passes(TAKEOVER_SECONDS + 1)
            with _lease_expiry(0):  # the relays of any other database have stopped
                is_relay_idle = self._iterate_relay()
            counts = [each.iterate() for each in self.workers.values()]
            own, late = self._results()
            self._check(own, late)
            is_pending = own.has_gap("pending") or (late is not None and late.has_gap("pending"))
            is_idle = is_relay_idle and not is_pending and not any(found is None or found for found in counts)
            quiet = quiet + 1 if is_idle else 0
            if quiet == 3:
                return own, late
        raise AssertionError(f"did not become idle: {counts}, errors {self._errors()}, gaps {own.gaps}")


@contextmanager
def _lease_expiry(seconds: float) -> Iterator[None]:
    with mock.patch.multiple(succession, EXPIRY_SECONDS=seconds, MAX_EXPIRY_SECONDS=seconds):
        yield
