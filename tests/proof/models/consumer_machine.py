"""Deliveries in any order to workers that fail, freeze and die: compared with `promises.Effects`."""

from __future__ import annotations

import math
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

from consumer import Consumer, Envelope, Execute, Order, Reject, Retry, worker
from consumer.ledger import Ledger, Operations, Selection
from consumer.operations import dead_letters
from consumer.processing import runner
from consumer.settings import ConsumerSettings
from outbox.envelope import uuid7
from tests.proof.models.place import Clock, Place
from tests.proof.models.promises import Delivery, Effects
from tests.proof.models.running import Mixed, one_of
from tests.proof.models.stepped import Fate, SteppedWorker
from tests.support.wal import wal_writer_suspended

#: By type. There is no handler of "new" in the version that was deployed first.
ORDERS = {"paid": "any", "counted": "any", "moved": "latest", "step": "next", "new": "any"}
#: The second connects through PgBouncer, if that is installed.
WORKERS = ("direct", "pooled")
STREAM, GROUP = "wallets", "ledger"
EFFECT = text("INSERT INTO effects (type, key, version, record) VALUES (:type, :key, :version, :record)")

#: What is wrong with a handler: it raises anything, or says that it will never do.
Bug = Literal["fails", "rejects"]


class ConsumerMachine(Mixed):
    """Each rule is something that happens; what is promised is looked at after each."""

    WORK = ("deliver", "round", "worker_goes_on", "time_passes")
    place: ClassVar[Place]
    #: Commits lost in crashes before a barrier, over all examples, by "direct" or "pooled" connection.
    lost_commits: ClassVar[Counter[str]] = Counter()

    @staticmethod
    def prepare(database_url: str) -> None:
        """What each example begins with: a table of effects that forbids nothing."""
        with psycopg.connect(database_url, autocommit=True) as connection:
            connection.execute(
                "CREATE TABLE effects (id serial PRIMARY KEY, type text, key text, version bigint, record int)"
            )
            Ledger(GROUP).partitions.create(connection, 7, 4)

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self._stack = ExitStack()
        # Upkeep is due when an hour has passed, not at every other step.
        self._stack.enter_context(
            mock.patch.multiple(worker, time=self.clock, _PARTITION_SECONDS=3600.0, _NAMES_SECONDS=3600.0)
        )
        self._stack.enter_context(mock.patch.object(runner, "_FLUSH_SECONDS", math.inf))
        self.place.begin()
        self.db = self.place.connect()
        self.db.execute("CHECKPOINT")  # shortens crash recovery
        self._stack.enter_context(wal_writer_suspended(self.place.postgres))
        self.model = Effects(ORDERS)
        self.entries: dict[Delivery, dict[str, Any]] = {}
        self.bugs: dict[Delivery, Bug] = {}
        self.workers = {name: self._worker(name, deployed=False) for name in WORKERS}
        self.resting = True

    def teardown(self) -> None:
        try:
            self.everything_rests()
        finally:
            for each in self.workers.values():
                each.kill()
            self.db.close()
            self._stack.close()

    # --- the consumer

    def _worker(self, name: str, deployed: bool) -> SteppedWorker:
        url = (name == "pooled" and self.place.pooled_url) or self.place.database_url
        settings = ConsumerSettings(database_url=url, redis_url=self.place.redis_url, batch_size=5)
        return SteppedWorker(settings, lambda reach: self._consumer(reach, deployed))

    def _consumer(self, reach: Callable[[str], None], deployed: bool) -> Consumer:
        """Its handlers are of all kinds; they fail only after they have done something."""
        made = Consumer(GROUP, topics=[STREAM], retry=Retry(attempts=2, first_seconds=60, longest_seconds=60))

        def end(*events: Envelope) -> None:
            reach("in a handler")
            for event in events:
                bug = self.bugs.get(Delivery(**effect(event)))
                if bug:
                    raise (Reject if bug == "rejects" else ValueError)("a bug")

        def effect(event: Envelope) -> dict[str, Any]:
            return {"type": event.type, "key": event.key, "version": event.version, "record": event.payload}

        @made.on("paid")
        def paid(event: Envelope, session: Session) -> Any:
            end(event)
            return Execute(EFFECT, effect(event))

        @made.on_batch("counted")
        def counted(events: list[Envelope], session: Session) -> None:
            session.execute(EFFECT, [effect(event) for event in events])
            end(*events)

        def change(event: Envelope, session: Session) -> None:
            session.execute(EFFECT, effect(event))
            end(event)

        made.on("moved", order=Order.LATEST)(change)
        made.on("step", order=Order.NEXT)(change)
        if deployed:
            made.on("new")(change)
        return made

    # --- what is delivered

    @rule(
        type=st.sampled_from(list(ORDERS)),
        key=st.sampled_from(["k1", "k2"]),
        version=st.integers(1, 4),
        record=st.sampled_from([1, 1, 2]),
        bug=st.sampled_from([None, None, None, "fails", "rejects"]),
    )
    def deliver(self, type: str, key: str, version: int, record: int, bug: Bug | None) -> None:
        """An event, for the first time or again; its handler may have a bug that only this one meets."""
        event = Delivery(type, key, version, record)
        if event not in self.entries:
            event_id = str(uuid7())
            self.entries[event] = {"data": record, "id": event_id, "type": type, "subject": key, "version": version}
            if bug:
                self.bugs[event] = bug
        self.model.deliver(event)
        self.place.redis.xadd(f"{{{STREAM}}}", self.entries[event])
        self.resting = False

    @rule(fields=st.sampled_from([{"data": "x"}, {"id": "1", "type": "paid", "data": "{}"}, {"\0": "\0"}]))
    def deliver_garbage(self, fields: dict[str, str]) -> None:
        self.place.redis.xadd(f"{{{STREAM}}}", fields)
        self.resting = False

    @precondition(lambda self: self.entries)
    @rule()
    def redis_loses_everything(self) -> None:
        """And the relay publishes all of it again."""
        self.place.redis.flushall()
        for fields in self.entries.values():
            self.place.redis.xadd(f"{{{STREAM}}}", fields)
        self.resting = False

    # --- the workers

    def _running(self) -> list[str]:
        return [name for name, each in self.workers.items() if not each.stopped]

    def _stopped(self) -> list[str]:
        return [name for name, each in self.workers.items() if each.stopped]

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()))
    def round(self, name: str) -> None:
        self.workers[name].round()

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()), at=st.sampled_from(SteppedWorker.POINTS))
    def worker_is_frozen(self, name: str, at: str) -> None:
        """In the middle of a round, if it gets that far."""
        self.workers[name].round(at)

    @precondition(lambda self: self._stopped())
    @rule(name=one_of(lambda self: self._stopped()), fate=st.sampled_from(["goes on", "no answer"]))
    def worker_goes_on(self, name: str, fate: Fate) -> None:
        """Whoever took over what it has."""
        self.workers[name].go_on(fate)

    @rule(name=st.sampled_from(WORKERS), at=st.sampled_from(SteppedWorker.POINTS), deployed=st.booleans())
    def worker_is_killed(self, name: str, at: str, deployed: bool) -> None:
        """Where it stands, or when it gets there; another one takes its place, perhaps of the newer version."""
        if not self.workers[name].stopped:
            self.workers[name].round(at)
        self._replace(name, deployed)

    @rule(name=st.sampled_from(WORKERS), at=st.sampled_from(["before barrier", *SteppedWorker.POINTS]))
    def postgres_is_killed(self, name: str, at: str) -> None:
        """Unflushed commits are lost while a worker is suspended in a group of events."""
        chosen, before_barrier = self.workers[name], False
        if not chosen.stopped:
            for _ in range(3):  # an event that arrives alone commits durably
                self.deliver("paid", "k3", len(self.entries) + 1, 1, None)
            chosen.round(at)
            before_barrier = chosen.stopped and at == "before barrier"
        self.db.close()
        lost = self.place.crash()
        self.lost_commits[name if self.place.pooled_url else "direct"] += lost if before_barrier else 0
        self.db = self.place.connect()
        self._stack.enter_context(wal_writer_suspended(self.place.postgres))

    def _replace(self, name: str, deployed: bool) -> None:
        self.workers[name].kill()
        self.workers[name] = self._worker(name, deployed)

    @rule(seconds=st.sampled_from([100, 4000]))
    def time_passes(self, seconds: int) -> None:
        """For workers, for Redis and for PostgreSQL; what another transaction holds gets no older."""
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
            self.place.redis.xclaim(key, GROUP, entry["consumer"], 0, [entry["message_id"]], idle=idle, justid=True)

    def _pending(self) -> list[dict[str, Any]]:
        groups = self.place.redis.xinfo_groups(f"{{{STREAM}}}") if self.place.redis.exists(f"{{{STREAM}}}") else []
        return self.place.redis.xpending_range(f"{{{STREAM}}}", GROUP, "-", "+", 1000) if groups else []

    # --- people

    @precondition(lambda self: self.bugs)
    @rule()
    def bugs_are_mended(self) -> None:
        self.bugs.clear()

    @rule()
    def dead_letters_are_requeued(self) -> None:
        operations = Operations(GROUP)
        for _ in dead_letters.requeue(self.db, operations, dead_letters.choose(self.db, operations, Selection())):
            pass

    # --- what is promised

    def effects(self) -> list[Delivery]:
        return [Delivery(*row) for row in self.db.execute("SELECT type, key, version, record FROM effects ORDER BY id")]

    @invariant()
    def effects_are_right(self) -> None:
        self.model.check_effects(self.effects())

    @precondition(lambda self: not self.resting)
    @rule()
    def everything_rests(self) -> None:
        """Workers go on until nothing is left to do; then everything is mended, and they do the rest."""
        for name in self._stopped():
            self.workers[name].go_on()
        self._settle()
        rows = self.db.execute(
            "SELECT event_id::text FROM message_failures WHERE event_id IS NOT NULL "
            "UNION ALL SELECT event_id::text FROM dead_letters WHERE event_id IS NOT NULL"
        )
        events = {fields["id"]: event for event, fields in self.entries.items()}
        aside = [events[event_id] for (event_id,) in rows]
        self.model.check_aside(self.effects(), aside)
        self.bugs.clear()
        for name in WORKERS:
            self._replace(name, deployed=True)
        self._settle()
        for _ in range(6):  # steps wait for those before them, which may be requeued after them
            if not self.db.execute("SELECT 1 FROM dead_letters WHERE event_id IS NOT NULL").fetchone():
                break
            self.dead_letters_are_requeued()
            self._settle()
        self.model.check_all_done(self.effects())
        self.resting = True

    def _settle(self) -> None:
        quiet = 0
        for _ in range(200):
            self.time_passes(100)
            counts = [each.round() for each in self.workers.values()]
            self.effects_are_right()
            quiet = 0 if any(found is None or found for found in counts) else quiet + 1
            if quiet == 2:
                break
        assert quiet == 2, f"no end of it: {counts}"
        assert not self._pending(), f"never acknowledged: {self._pending()}"
