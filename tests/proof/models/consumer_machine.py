"""Deliver events in any order to workers that fail, freeze and crash; compare with `promises.Effects`."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, ClassVar, Literal
from unittest import mock

import psycopg
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Execute, Order, Reject, Retry
from consumer.ledger import Ledger, Operations, Selection
from consumer.operations import dead_letters
from consumer.processing import durability
from consumer.settings import ConsumerSettings
from consumer.worker import maintenance, periodic
from consumer.worker.fetching import fetcher, reclaim, retries
from consumer.worker.running import calls, serial
from outbox import scheduler
from outbox.envelope import uuid7
from outbox.errors import StaleConsumer
from tests.proof.models.promises import Delivery, Effects
from tests.proof.models.running import FaultMachine, one_of
from tests.proof.models.sandbox import Clock, Sandbox
from tests.proof.models.stepped import DELAY_SECONDS, Resumption, SteppedWorker
from tests.support.wal import wal_writer_suspended

#: Ordering by event type. The initially deployed consumer has no handler for "new".
ORDERS = {"paid": "any", "counted": "any", "moved": "latest", "step": "next", "new": "any"}
#: The second connects through PgBouncer, if that is installed.
WORKERS = ("direct", "pooled")
STREAM, GROUP = "wallets", "ledger"
EFFECT = text("INSERT INTO effects (type, key, version, record) VALUES (:type, :key, :version, :record)")
RETRY = Retry(attempts=2, first_seconds=60, longest_seconds=60)
#: After a restart, a new worker waits until those that were killed count as inactive. That takes five seconds by
#: Redis's own clock, which the model cannot advance, so the rounds of `_settle` must last longer.
_TAKEOVER_POLL_SECONDS = 0.05

#: A handler raises either a retryable error or `Reject`.
Bug = Literal["fails", "rejects"]


def effect(event: Envelope) -> dict[str, Any]:
    """Return the parameters of `EFFECT`."""
    return {"type": event.type, "key": event.key, "version": event.version, "record": event.payload}


class ConsumerMachine(FaultMachine):
    """Consumer operations and faults. The guarantees are checked after each rule."""

    WORK = ("deliver", "iterate", "worker_resumes", "delay_elapses", "time_passes")
    sandbox: ClassVar[Sandbox]
    orders: ClassVar[dict[str, str]] = ORDERS
    worker_class: ClassVar[type[SteppedWorker]] = SteppedWorker
    #: Commits lost in crashes before a barrier, over all examples, by "direct" or "pooled" connection.
    lost_commits: ClassVar[Counter[str]] = Counter()

    @staticmethod
    def prepare(database_url: str) -> None:
        """Create the initial state, including an effects table that allows duplicates."""
        with psycopg.connect(database_url, autocommit=True) as connection:
            connection.execute(
                "CREATE TABLE effects (id serial PRIMARY KEY, type text, key text, version bigint, record int)"
            )
            Ledger(GROUP).partitions.create(connection, 7, 4)

    def __init__(self) -> None:
        super().__init__()
        self.group = GROUP
        self.clock = Clock()
        self._stack = ExitStack()
        for module in (scheduler, calls, fetcher, maintenance, reclaim, retries, serial):
            self._stack.enter_context(mock.patch.object(module, "clock", self.clock))
        # With the default intervals, maintenance would run at almost every step.
        self._stack.enter_context(mock.patch.object(periodic, "INTERVAL_SECONDS", 3600.0))
        self._stack.enter_context(mock.patch.object(durability, "_FLUSH_SECONDS", math.inf))
        self.sandbox.begin()
        self.db = self.sandbox.connect()
        self.db.execute("CHECKPOINT")  # shortens crash recovery
        self._stack.enter_context(wal_writer_suspended(self.sandbox.postgres))
        self.model = Effects(self.orders)
        self.entries: dict[Delivery, dict[str, Any]] = {}
        self.bugs: dict[Delivery, Bug] = {}
        self.workers = {name: self._worker(name, deployed=False) for name in WORKERS}
        self.idle = True

    def teardown(self) -> None:
        try:
            self.drain_and_check()
        finally:
            for each in self.workers.values():
                each.kill()
            self.db.close()
            self._stack.close()

    # --- the consumer

    def _worker(self, name: str, deployed: bool) -> SteppedWorker:
        url = self.sandbox.url(pooled=name == "pooled")
        settings = ConsumerSettings(database_url=url, redis_url=self.sandbox.redis_url, batch_size=5)
        return self.worker_class(settings, lambda reach: self._consumer(name, reach, deployed))

    def _consumer(self, name: str, reach: Callable[[str], None], deployed: bool) -> Consumer:
        """Build a consumer with every kind of handler. Handlers that write do so before failing."""
        created = Consumer(self.group, topics=[STREAM], retry=RETRY)

        @created.on("paid", order=Order(self.orders["paid"]))
        def paid(event: Envelope, session: Session) -> Any:
            self._end_handler(reach, event)
            return Execute(EFFECT, effect(event))

        @created.on_batch("counted", order=Order.ANY)
        def counted(events: list[Envelope], session: Session) -> None:
            session.execute(EFFECT, [effect(event) for event in events])
            self._end_handler(reach, *events)

        def change(event: Envelope, session: Session) -> None:
            session.execute(EFFECT, effect(event))
            self._end_handler(reach, event)

        created.on("moved", order=Order.LATEST)(change)
        created.on("step", order=Order(self.orders["step"]))(change)
        if deployed:
            created.on("new", order=Order(self.orders["new"]))(change)
        return created

    def _end_handler(self, reach: Callable[[str], None], *events: Envelope) -> None:
        """Let the worker be suspended, then fail if one of the events triggers a bug."""
        reach("in a handler")
        for event in events:
            bug = self.bugs.get(Delivery(**effect(event)))
            if bug:
                raise (Reject if bug == "rejects" else ValueError)("a bug")

    # --- deliveries

    @rule(
        type=st.sampled_from(list(ORDERS)),
        key=st.sampled_from(["k1", "k2"]),
        version=st.integers(1, 4),
        record=st.sampled_from([1, 1, 2]),
        bug=st.sampled_from([None, None, None, "fails", "rejects"]),
    )
    def deliver(self, type: str, key: str, version: int, record: int, bug: Bug | None) -> None:
        """Deliver or redeliver an event, optionally one that triggers a bug in its handler."""
        event = Delivery(type, key, version, record)
        if event not in self.entries:
            event_id = str(uuid7())
            self.entries[event] = {"data": record, "id": event_id, "type": type, "subject": key, "version": version}
            if bug:
                self.bugs[event] = bug
        self.model.deliver(event)
        self.sandbox.redis.xadd(f"{{{STREAM}}}", self.entries[event])
        self.idle = False

    @rule(fields=st.sampled_from([{"data": "x"}, {"id": "1", "type": "paid", "data": "{}"}, {"\0": "\0"}]))
    def deliver_garbage(self, fields: dict[str, str]) -> None:
        self.sandbox.redis.xadd(f"{{{STREAM}}}", fields)
        self.idle = False

    @precondition(lambda self: self.entries)
    @rule()
    def redis_loses_everything(self) -> None:
        """Flush Redis and republish every event, as the relay would."""
        self.sandbox.redis.flushall()
        for fields in self.entries.values():
            self.sandbox.redis.xadd(f"{{{STREAM}}}", fields)
        self.idle = False

    # --- the workers

    def _running(self) -> list[str]:
        return [name for name, each in self.workers.items() if not each.stopped]

    def _stopped(self) -> list[str]:
        return [name for name, each in self.workers.items() if each.stopped]

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()))
    def iterate(self, name: str) -> None:
        self.workers[name].iterate()

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()), at=st.sampled_from(SteppedWorker.POINTS))
    def worker_is_frozen(self, name: str, at: str) -> None:
        """Suspend the worker at `at`, if its iteration reaches that point."""
        self.workers[name].iterate(at)

    @precondition(lambda self: self._stopped())
    @rule(name=one_of(lambda self: self._stopped()), resumption=st.sampled_from(["resumes", "timeout"]))
    def worker_resumes(self, name: str, resumption: Resumption) -> None:
        """Resume a worker whose deliveries may have been reclaimed."""
        self.workers[name].resume(resumption)

    @rule(name=st.sampled_from(WORKERS), at=st.sampled_from(SteppedWorker.POINTS), deployed=st.booleans())
    def worker_is_killed(self, name: str, at: str, deployed: bool) -> None:
        """Kill a worker where it is suspended, or at `at`, and replace it, optionally with the newer version."""
        if not self.workers[name].stopped:
            self.workers[name].iterate(at)
        self._replace(name, deployed)

    @rule(name=st.sampled_from(WORKERS), at=st.sampled_from(["before barrier", *SteppedWorker.POINTS]))
    def postgres_is_killed(self, name: str, at: str) -> None:
        """Unflushed commits are lost while a worker is suspended in a group of events.

        A run draws few crashes before a barrier, and the drawn worker may be unable to reach one. Each is therefore
        repeated for both workers.
        """
        self.crash_postgres(name, at)
        if at == "before barrier":
            for each in WORKERS:
                self._let_workers_join()
                self.crash_postgres(each, at)

    def _let_workers_join(self) -> None:
        """After a restart, a new worker waits until the active ones have committed again, which takes two rounds."""
        for name in self._stopped():
            self.workers[name].resume()
        for _ in range(2):
            self.time_passes(100)  # makes the checks due
            for each in self.workers.values():
                each.iterate()

    def crash_postgres(self, name: str, at: str) -> None:
        """Restart PostgreSQL while a worker is suspended: where it already is, or at `at`."""
        chosen, before_barrier = self.workers[name], False
        if not chosen.stopped:
            for _ in range(3):  # an event that arrives alone commits durably
                self.deliver("paid", "k3", len(self.entries) + 1, 1, None)
            chosen.iterate(at)
            before_barrier = chosen.stopped and at == "before barrier"
        # It runs first in `_settle`. Otherwise the other worker would take over its events, and conceal their loss.
        self.workers = {name: chosen} | self.workers
        self.db.close()
        lost = self.sandbox.crash()
        self.lost_commits[name if self.sandbox.has_pooler else "direct"] += lost if before_barrier else 0
        self.db = self.sandbox.connect()
        self._stack.enter_context(wal_writer_suspended(self.sandbox.postgres))

    def _replace(self, name: str, deployed: bool) -> None:
        self.workers[name].kill()
        self.workers[name] = self._worker(name, deployed)

    @rule()
    def delay_elapses(self) -> None:
        """Make the delayed acknowledgements due, without letting a claim expire."""
        self.clock.now += DELAY_SECONDS

    @rule(seconds=st.sampled_from([100, 4000]))
    def time_passes(self, seconds: int) -> None:
        """Advance time for the workers, Redis and PostgreSQL. Locked rows are skipped."""
        self.clock.now += seconds
        self.db.execute(
            "UPDATE message_failures SET next_attempt_at = next_attempt_at - %(past)s * interval '1 second', "
            "give_up_at = give_up_at - %(past)s * interval '1 second' "
            "WHERE id IN (SELECT id FROM message_failures FOR UPDATE SKIP LOCKED)",
            {"past": seconds},
        )
        key = f"{{{STREAM}}}"
        for entry in self._pending():
            idle = entry["time_since_delivered"] + 1000 * seconds
            ids = [entry["message_id"]]
            self.sandbox.redis.xclaim(key, self.group, entry["consumer"], 0, ids, idle=idle, justid=True)

    def _pending(self) -> list[dict[str, Any]]:
        groups = self.sandbox.redis.xinfo_groups(f"{{{STREAM}}}") if self.sandbox.redis.exists(f"{{{STREAM}}}") else []
        exists = any(group["name"].decode() == self.group for group in groups)
        return self.sandbox.redis.xpending_range(f"{{{STREAM}}}", self.group, "-", "+", 1000) if exists else []

    # --- operator actions

    @precondition(lambda self: self.bugs)
    @rule()
    def bugs_are_fixed(self) -> None:
        self.bugs.clear()

    @rule()
    def dead_letters_are_requeued(self) -> None:
        operations = Operations(self.group)
        for _ in dead_letters.requeue(self.db, operations, dead_letters.choose(self.db, operations, Selection())):
            pass

    # --- guarantees

    def effects(self) -> list[Delivery]:
        return [Delivery(*row) for row in self.db.execute("SELECT type, key, version, record FROM effects ORDER BY id")]

    def events_of(self, query: str) -> list[Delivery]:
        """Return the events whose IDs a query selects."""
        events = {fields["id"]: event for event, fields in self.entries.items()}
        return [events[str(event_id)] for (event_id,) in self.db.execute(query) if event_id]

    @invariant()
    def effects_match_model(self) -> None:
        effects = self.effects()
        self.model.check_effects(effects)
        self.model.check_failures_undone(effects, self.bugs)

    @precondition(lambda self: not self.idle)
    @rule()
    def drain_and_check(self) -> None:
        """Drain the work and check for losses; then fix the bugs, requeue dead letters and check completion."""
        for name in self._stopped():
            self.workers[name].resume()
        self._settle()
        failed = self.events_of("SELECT event_id FROM message_failures UNION ALL SELECT event_id FROM dead_letters")
        self.model.check_none_lost(self.effects(), failed)
        reused = self.events_of("SELECT event_id FROM dead_letters WHERE reason = 'version_reused'")
        self.model.check_reuses(self.effects(), reused)
        blocked = self.events_of("SELECT event_id FROM message_failures WHERE reason = 'key_blocked'")
        self.model.check_blocked(self.effects(), blocked)
        self.bugs.clear()
        for name in WORKERS:
            self._replace(name, deployed=True)
        self._settle()
        for _ in range(6):  # a version may be requeued before its predecessor
            if not self.db.execute("SELECT 1 FROM dead_letters WHERE event_id IS NOT NULL").fetchone():
                break
            self.dead_letters_are_requeued()
            self._settle()
        self.model.check_all_done(self.effects())
        self.idle = True

    def _settle(self) -> None:
        quiet = 0
        for _ in range(200):
            self.time_passes(100)
            counts = [each.iterate() for each in self.workers.values()]
            self.effects_match_model()
            quiet = 0 if any(found is None or found for found in counts) else quiet + 1
            if quiet == 2:
                break
            errors = [each.error for each in self.workers.values()]
            if any(isinstance(error, StaleConsumer) for error in errors):
                time.sleep(_TAKEOVER_POLL_SECONDS)
        assert quiet == 2, f"did not become idle: {counts}, {errors}"
        assert not self._pending(), f"never acknowledged: {self._pending()}"
