"""Restore, copy and move the databases of a running system, and lose Redis data; compare with `promises.Restores`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar, Literal
from unittest import mock

import psycopg
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope
from consumer.settings import ConsumerSettings
from outbox import Event, Job, record
from outbox.errors import RelayRefused, StaleConsumer
from outbox.relay import succession
from outbox.settings import RelaySettings
from tests.proof.models.promises import Restores
from tests.proof.models.running import FaultMachine, one_of
from tests.proof.models.sandbox import Clock, Sandbox
from tests.proof.models.stepped import Stepped, SteppedRelay, SteppedWorker
from tests.support.clocks import age_consumer_tables, age_redis

TOPIC, QUEUE, LANES = "payments", "mail", {"payments": 2}
#: These alternate between the lanes.
KEYS = ("a", "d", "b", "e")
#: Two workers of the event consumer, the second behind PgBouncer, and a job worker. All use the database `OWN`.
WORKERS = ("direct", "pooled", "jobs")
#: Databases besides the outbox's: the consumers' own, its backup, and the staging copies.
OWN, BACKUP, CONSUMER_COPY, OUTBOX_COPY = "own", "backup", "consumer_copy", "outbox_copy"
#: Long enough to elapse only in `time_passes`.
TAKEOVER_SECONDS = 600
_EFFECT = text("INSERT INTO effects (event_id) VALUES (:id)")

RedisLoss = Literal["nothing", "everything", "the checkpoints", "the streams"]
_LOST_KEYS = {"everything": ["*"], "the checkpoints": ["*:checkpoints:*"], "the streams": ["*}", "*}:relay"]}


class RestoreMachine(FaultMachine):
    """A relay, and consumers with a separate database. No rule acts as an operator."""

    WORK = ("deliver", "record", "relay_iterates", "worker_iterates", "worker_resumes", "time_passes")
    ALWAYS = ("database_is_backed_up", "database_is_restored")
    PAIRS = (("redis_is_saved", "redis_is_restored"), ("consumer_starts_on_copy", "copy_iterates"))
    sandbox: ClassVar[Sandbox]

    @staticmethod
    def prepare(database_url: str) -> None:
        """Create an effects table that allows duplicates."""
        with psycopg.connect(database_url, autocommit=True) as connection:
            connection.execute("CREATE TABLE effects (event_id uuid)")

    def __init__(self) -> None:
        super().__init__()
        self.clock, self.model = Clock(), Restores()
        self._stack = ExitStack()
        self._stack.enter_context(self.clock.installed("outbox.scheduler", "outbox.relay", "consumer.worker"))
        self._stack.enter_context(_lease_expiry(1e6))
        self.sandbox.begin()
        self.sandbox.clone("", OWN)
        self.relay = self._relay("")
        self.workers = {name: self._worker(name, OWN) for name in WORKERS}
        self.copy_worker: SteppedWorker | None = None
        self.has_backup = False
        self.saved: tuple[dict[bytes, bytes], set[str]] | None = None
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

    def _relay(self, database: str) -> SteppedRelay:
        urls: dict[str, Any] = {"database_url": self.sandbox.url(database), "redis_url": self.sandbox.redis_url}
        return SteppedRelay(RelaySettings(**urls, lanes=LANES, batch_rows=3, stream_keep_seconds=0, partitions_ahead=1))

    def _worker(self, name: str, database: str) -> SteppedWorker:
        def consumer(reach: Callable[[str], None]) -> Consumer:
            def apply(event: Envelope, session: Session) -> None:
                session.execute(_EFFECT, {"id": event.id})
                reach("in a handler")

            def send(job: Envelope, session: Session) -> None:
                self.model.run_job(str(job.id))
                apply(job, session)

            if name == "jobs":
                created = Consumer("mailer", queues=[QUEUE])
                created.job("send")(send)
            else:
                created = Consumer("billing", topics=[TOPIC])
                created.on("paid")(apply)
            return created

        settings = ConsumerSettings(
            database_url=self.sandbox.url(database, pooled=name == "pooled"),
            redis_url=self.sandbox.redis_url,
            lanes=LANES,
            batch_size=4,
            takeover_seconds=TAKEOVER_SECONDS,
            ledger_partitions_ahead=1,
        )
        return SteppedWorker(settings, consumer)

    # --- normal work

    @rule(number=st.integers(1, 4))
    def record(self, number: int) -> None:
        """Commit some events and a job."""
        events = [Event(topic=TOPIC, type="paid", key=key, payload=0) for key in KEYS[:number]]
        job = Job(queue=QUEUE, type="send", payload=0)
        with self.sandbox.connect() as connection, connection.transaction():
            record(connection, *events, job)
        self.model.commit([str(event.id) for event in events], str(job.id))

    @rule(number=st.integers(1, 4))
    def deliver(self, number: int) -> None:
        """Record, publish and consume. Then let the relay store the acknowledgements and trim."""
        self.record(number)
        self.relay_iterates()
        for name in self._running():
            self.worker_iterates(name)
        self.relay_iterates()

    @rule()
    def relay_iterates(self) -> None:
        self.clock.now += 10
        self.relay.iterate()

    def _running(self) -> list[str]:
        return [name for name, each in self.workers.items() if not each.stopped]

    def _stopped(self) -> list[str]:
        return [name for name, each in self.workers.items() if each.stopped]

    @rule(name=one_of(lambda self: self._running()))
    def worker_iterates(self, name: str) -> None:
        self.workers[name].iterate()

    @precondition(lambda self: self._stopped())
    @rule(name=one_of(lambda self: self._stopped()))
    def worker_resumes(self, name: str) -> None:
        self.workers[name].resume()

    @rule(seconds=st.sampled_from([TAKEOVER_SECONDS // 2, 2 * TAKEOVER_SECONDS]))
    def time_passes(self, seconds: int) -> None:
        """Advance time for the processes, Redis and the consumers' databases."""
        self.clock.now += seconds
        age_redis(self.sandbox.redis, seconds)
        for database in (OWN, CONSUMER_COPY) if self.copy_worker else (OWN,):
            with self.sandbox.connect(database) as connection:
                age_consumer_tables(connection, seconds)

    # --- worker faults

    @rule(name=st.sampled_from(["direct", "pooled"]), at=st.sampled_from(SteppedWorker.POINTS))
    def worker_is_frozen(self, name: str, at: str) -> None:
        """Suspend an event worker at `at`. A job that is interrupted would rightly run again."""
        if not self.workers[name].stopped:
            self.record(3)
            self.relay_iterates()
            self.workers[name].iterate(at)

    @rule(name=st.sampled_from(WORKERS))
    def worker_is_replaced(self, name: str) -> None:
        self.workers[name].kill()
        self.workers[name] = self._worker(name, OWN)

    # --- Redis data loss

    @rule(loss=st.sampled_from(list(_LOST_KEYS)))
    def redis_loses(self, loss: RedisLoss) -> None:
        for pattern in _LOST_KEYS.get(loss, ()):
            for key in self.sandbox.redis.keys(pattern):
                self.sandbox.redis.delete(key)
            self.model.lose_acknowledgements()

    @rule()
    def redis_is_saved(self) -> None:
        self.saved = self.sandbox.save_redis(), set(self.model.settled_jobs)

    @precondition(lambda self: self.saved)
    @rule()
    def redis_is_restored(self) -> None:
        """Revert to the saved state, as after a crash or a failover to a lagging replica."""
        assert self.saved is not None
        self.sandbox.restore_redis(self.saved[0])
        self.model.settled_jobs = set(self.saved[1])
        self.model.lose_acknowledgements()
        for key in self.sandbox.redis.keys("*:checkpoints:*"):
            if self.sandbox.redis.hexists(key, "verified"):  # the server would have a new run ID
                self.sandbox.redis.hset(key, "verified", "0")

    # --- restores and moves

    @rule()
    def database_is_backed_up(self) -> None:
        self.sandbox.clone(OWN, BACKUP)
        self.has_backup = True

    @precondition(lambda self: self.has_backup)
    @rule(stopped=st.booleans(), loss=st.sampled_from(["nothing", "nothing", *_LOST_KEYS]))
    def database_is_restored(self, stopped: bool, loss: RedisLoss) -> None:
        """Restore the consumers' database while their workers are stopped or running."""
        if stopped:
            for name in WORKERS:
                self.worker_is_replaced(name)
        self.sandbox.clone(BACKUP, OWN)
        self.redis_loses(loss)

    @rule(database=st.sampled_from(["", OWN]))
    def database_is_moved(self, database: str) -> None:
        """Dump and restore the outbox's or the consumers' database while the processes keep running."""
        if not database:
            self.drain_and_check()  # the relay will republish every event, which would conceal earlier losses
        self.sandbox.move(database)

    # --- copies

    @rule()
    def consumer_starts_on_copy(self) -> None:
        """A worker on a copy is refused while production is running."""
        self.drain_and_check()
        self.sandbox.clone(OWN, CONSUMER_COPY)
        before = self._effects(CONSUMER_COPY)
        self.copy_worker = self._worker("direct", CONSUMER_COPY)
        for _ in range(2):
            self.deliver(2)
            self._expect_refusal(self.copy_worker, StaleConsumer)
        assert self._effects(CONSUMER_COPY) == before, "the copy has applied production's events"

    @precondition(lambda self: self.copy_worker)
    @rule()
    def copy_iterates(self) -> None:
        """The copy may take over if production is silent or Redis has lost data. Production must still lose nothing."""
        assert self.copy_worker
        self.copy_worker.iterate()

    @rule(loss=st.sampled_from(["nothing", "everything"]))
    def relay_starts_on_copy(self, loss: RedisLoss) -> None:
        """A relay on a copy is refused while production is running, and stays refused if Redis then loses its data."""
        self.drain_and_check()
        self.sandbox.clone("", OUTBOX_COPY)
        with self.sandbox.connect(OUTBOX_COPY) as connection, connection.transaction():
            record(connection, Event(topic=TOPIC, type="paid", key="staging", payload=0))
        copy = self._relay(OUTBOX_COPY)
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

    def _ids(self, database: str, query: str) -> list[str]:
        with self.sandbox.connect(database) as connection:
            return [str(value) for (value,) in connection.execute(query)]

    def _effects(self, database: str = OWN) -> Counter[str]:
        return Counter(self._ids(database, "SELECT event_id FROM effects"))

    @invariant()
    def effects_match_model(self) -> None:
        self.model.check_effects(self._effects())

    @rule()
    def drain_and_check(self) -> None:
        """Stop any copy, run production until it is idle, and check that nothing is missing."""
        self._stop_copy()
        for name in self._stopped():
            self.workers[name].resume()
        quiet = 0
        for _ in range(40):
            self.time_passes(TAKEOVER_SECONDS + 1)
            with _lease_expiry(0):  # the relays of any other database have stopped
                relayed = self.relay.iterate()
            counts = [each.iterate() for each in self.workers.values()]
            gaps = self._ids(OWN, "SELECT consumer_gaps::text FROM consumer_gaps")
            busy = relayed is None or relayed.sealed or relayed.repaired or relayed.behind
            quiet = 0 if busy or gaps or any(found is None or found for found in counts) else quiet + 1
            if quiet == 3:
                break
        errors = [each.error for each in (self.relay, *self.workers.values())]
        assert quiet == 3, f"did not become idle: {relayed}, {counts}, errors {errors}, gaps {gaps}"
        self.model.check_complete(self._effects(), self._ids(OWN, "SELECT event_id FROM dead_letters"))


@contextmanager
def _lease_expiry(seconds: float) -> Iterator[None]:
    with mock.patch.multiple(succession, EXPIRY_SECONDS=seconds, MAX_EXPIRY_SECONDS=seconds):
        yield
