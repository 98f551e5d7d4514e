"""Interleave producers, relays, readers and faults; compare with `promises.Outbox`."""

from __future__ import annotations

from typing import Any, ClassVar
from unittest import mock

import psycopg
import redis
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from outbox import Event as Recorded
from outbox import record, scheduler
from outbox.envelope import ROW
from outbox.errors import StaleRelay
from outbox.operations.admin import new_epoch
from outbox.postgres import partitions
from outbox.relay import context, inspection, loop, publisher
from outbox.relay.recovery import catch_up, succession
from outbox.settings import RelaySettings
from outbox.store import Store
from outbox.telemetry import repeats
from outbox.transport import stream_of, streams_of, topic_of
from tests.proof.models.promises import Event, Outbox
from tests.proof.models.running import FaultMachine, one_of
from tests.proof.models.sandbox import Clock, Sandbox
from tests.proof.models.stepped import Resumption, SteppedRelay

LANES = {"payments": 1, "orders": 2}
STREAMS = [stream for topic, lanes in LANES.items() for stream in streams_of(topic, lanes)]
GROUPS = ("wallet", "audit")
RELAYS = ("first", "second")
PARTITION_ROWS = 1000
LIMIT, BATCH = 12, 3

writers, keys, topics = (st.sampled_from(names) for names in (["ann", "bob", "eve"], ["k1", "k2", "k3"], list(LANES)))
some_stream, some_group, some_relay = map(st.sampled_from, (STREAMS, GROUPS, RELAYS))


class RelayMachine(FaultMachine):
    """Relay operations and faults. The guarantees are checked after each rule."""

    WORK = ("record", "transaction", "iterate", "relay_resumes", "read", "time_passes")
    PAIRS = (("postgres_is_copied", "postgres_is_restored"), ("redis_is_saved", "redis_is_restored"))
    sandbox: ClassVar[Sandbox]

    @staticmethod
    def prepare(database_url: str) -> None:
        """Create the initial state: business rows, and two groups per stream."""
        with psycopg.connect(database_url, autocommit=True) as connection:
            connection.execute("CREATE TABLE wallets (key text PRIMARY KEY, version bigint NOT NULL)")
            connection.execute("INSERT INTO wallets VALUES ('k1', 0), ('k2', 0), ('k3', 0)")
            connection.execute(
                "INSERT INTO outbox_group (stream, name) "
                "SELECT * FROM unnest(%s::text[]) AS s, unnest(%s::text[]) AS g",
                (STREAMS, list(GROUPS)),
            )
            Store().partitions.create(connection, PARTITION_ROWS, 3)

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        modules = (scheduler, catch_up, context, repeats, inspection, loop, publisher, partitions)
        self._patches: list[Any] = [mock.patch.object(module, "clock", self.clock) for module in modules]
        # The lease expires by the Redis clock, which the model does not control.
        self._patches.append(mock.patch.object(succession, "EXPIRY_SECONDS", 0))
        for patch in self._patches:
            patch.start()
        self.sandbox.begin()
        self.model = Outbox(max_backlog=LIMIT + 3 * BATCH)  # the documented overshoot of max_stream_length
        self.db = self.sandbox.connect()
        self.sessions: dict[str, psycopg.Connection[Any]] = {}
        self.relays = {name: self._relay() for name in RELAYS}
        self.received: dict[str, set[str]] = {group: set() for group in GROUPS}
        self.repeated: set[str] = set()  # streams that may contain duplicates
        self.deleted: set[str] = set()  # IDs of externally deleted events
        self.sealed: dict[tuple[str, str], list[str]] = {}  # event IDs by batch token and topic
        self.newest: dict[str, int] = {}  # last batch in `sealed`, by stream
        self.saved: tuple[dict[bytes, bytes], set[str]] | None = None
        self.copied: int | None = None
        self.restored = False
        self.idle = True

    def _settings(self) -> RelaySettings:
        return RelaySettings(
            database_url=self.sandbox.url(),
            redis_url=self.sandbox.redis_url,
            lanes=LANES,
            batch_rows=BATCH,
            max_stream_length=LIMIT,
            stream_keep_seconds=0,
            retention_seconds=60,
            partition_rows=PARTITION_ROWS,
        )

    def _relay(self) -> SteppedRelay:
        return SteppedRelay(self._settings())

    def teardown(self) -> None:
        try:
            self.drain_and_check()
        finally:
            for each in self.relays.values():
                each.kill()
            for session in [self.db, *self.sessions.values()]:
                session.close()
            for patch in self._patches:
                patch.stop()

    # --- services record events

    @rule(writer=writers, key=keys, topic=topics, number=st.integers(1, 5), commits=st.booleans())
    def record(self, writer: str, key: str, topic: str, number: int, commits: bool) -> None:
        """Update and lock the business row, then record events about it."""
        writer = next((name for name, events in self.model.open.items() if any(e.key == key for e in events)), writer)
        session = self.sessions.get(writer) or self.sessions.setdefault(writer, self.sandbox.connect())
        if writer not in self.model.open:
            session.execute("BEGIN")
        row = session.execute(
            "UPDATE wallets SET version = version + %s WHERE key = %s RETURNING version", (number, key)
        ).fetchone()
        assert row is not None
        events = [
            Recorded(topic=topic, type="changed", key=key, version=row[0] - number + n, payload=n)
            for n in range(1, number + 1)
        ]
        record(session, *events)
        stream = stream_of(topic, key, LANES[topic])
        self.model.record(writer, [Event(str(event.id), stream, key) for event in events])
        self.idle = False
        if commits:
            self.transaction(writer, "commits")

    @precondition(lambda self: self.model.open)
    @rule(
        writer=one_of(lambda self: self.model.open),
        does=st.sampled_from(["commits", "rolls back", "sets a savepoint", "rolls back to the savepoint"]),
    )
    def transaction(self, writer: str, does: str) -> None:
        statements = {
            "commits": ("COMMIT", self.model.commit),
            "rolls back": ("ROLLBACK", self.model.roll_back),
            "sets a savepoint": ("SAVEPOINT here", self.model.savepoint),
            "rolls back to the savepoint": ("ROLLBACK TO SAVEPOINT here", self.model.back_to_savepoint),
        }
        if does == "rolls back to the savepoint" and not self.model.has_savepoint(writer):
            does = "rolls back"
        statement, update_model = statements[does]
        self.sessions[writer].execute(statement)
        update_model(writer)

    # --- relays publish them

    def _running(self) -> list[str]:
        return [name for name, each in self.relays.items() if not each.stopped]

    def _stopped(self) -> list[str]:
        return [name for name, each in self.relays.items() if each.stopped]

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()))
    def iterate(self, name: str) -> None:
        self.relays[name].iterate()
        self._read_batches(self.newest)

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()), at=st.sampled_from(SteppedRelay.POINTS))
    def relay_is_frozen(self, name: str, at: str) -> None:
        """Suspend the relay at `at`, if its iteration reaches that point."""
        self.relays[name].iterate(at)

    @precondition(lambda self: self._stopped())
    @rule(name=one_of(lambda self: self._stopped()), resumption=st.sampled_from(["resumes", "timeout"]))
    def relay_resumes(self, name: str, resumption: Resumption) -> None:
        """Resume a relay whose state may be stale."""
        self.relays[name].resume(resumption)

    @rule(name=some_relay, at=st.sampled_from(SteppedRelay.POINTS))
    def relay_is_killed(self, name: str, at: str) -> None:
        """Kill a relay where it is suspended, or at `at`, and replace it."""
        if not self.relays[name].stopped:
            self.relays[name].iterate(at)
        self.relays[name].kill()
        self.relays[name] = self._relay()

    @rule(seconds=st.sampled_from([1, 10, 100]), slow=st.sampled_from([0.0, 0.1]))
    def time_passes(self, seconds: int, slow: float) -> None:
        """Advance the relays' clock. `slow` simulates an overloaded machine."""
        self.clock.now += seconds
        self.clock.slow = slow

    # --- consumers read them

    @rule(group=some_group, stream=some_stream, number=st.integers(1, 10), acknowledged=st.booleans())
    def read(self, group: str, stream: str, number: int, acknowledged: bool) -> None:
        """Read new entries, and optionally acknowledge all pending ones."""
        self._read(group, stream, ">", number)
        if acknowledged:
            entries = self._read(group, stream, "0", 1000)
            self.received[group] |= {fields[b"id"].decode() for _, fields in entries if fields}
            if entries:
                self.sandbox.redis.xack(f"{{{stream}}}", group, *(receipt for receipt, _ in entries))

    def _read(self, group: str, stream: str, after: str, number: int) -> list[Any]:
        key = f"{{{stream}}}"
        try:
            reply = self.sandbox.redis.xreadgroup(group, "one", {key: after}, count=number)
        except redis.ResponseError:  # NOGROUP
            self.sandbox.redis.xgroup_create(key, group, id="0", mkstream=True)
            reply = self.sandbox.redis.xreadgroup(group, "one", {key: after}, count=number)
        return [entry for _, entries in reply for entry in entries]

    # --- Redis data loss

    @precondition(lambda self: self.model.committed)
    @rule(
        what=st.sampled_from(
            ["everything", "a stream", "its marker", "its entries", "its first entry", "its last entry", "scripts"]
        ),
        stream=some_stream,
    )
    def redis_loses(self, what: str, stream: str) -> None:
        """Simulate a flush, restart, eviction or external deletion."""
        server, key = self.sandbox.redis, f"{{{stream}}}"
        if what == "everything":
            server.flushall()
            self.repeated.clear()
        elif what == "scripts":
            server.script_flush()
        else:
            if what == "a stream":
                server.delete(key)
            elif what == "its marker":
                server.delete(f"{key}:relay")
            else:
                scan = server.xrevrange if what == "its last entry" else server.xrange
                for receipt, fields in scan(key, count=None if what == "its entries" else 1):
                    server.xdel(key, receipt)
                    self.deleted |= {value.decode() for name, value in fields.items() if name == b"id"}
            self.repeated.add(stream)

    @precondition(lambda self: self.model.committed)
    @rule()
    def redis_is_saved(self) -> None:
        self.saved = self.sandbox.save_redis(), set(self.repeated)

    @precondition(lambda self: self.saved)
    @rule()
    def redis_is_restored(self) -> None:
        """Revert to the saved state, as after a crash or a failover to a lagging replica."""
        assert self.saved is not None
        self.sandbox.restore_redis(self.saved[0])
        self.repeated = set(self.saved[1])

    # --- PostgreSQL restores

    @precondition(lambda self: self.copied != len(self.model.committed))
    @rule()
    def postgres_is_copied(self) -> None:
        """Back up the database, aborting open transactions."""
        self._disconnect()
        self.sandbox.clone("", "backup")
        self.db = self.sandbox.connect()
        self.copied = len(self.model.committed)
        self.model.restore(self.copied)

    @precondition(lambda self: self.copied is not None and self.copied < len(self.model.committed))
    @rule()
    def postgres_is_restored(self) -> None:
        """Simulate a point-in-time restore, which starts a new timeline."""
        assert self.copied is not None
        self._disconnect()
        self.sandbox.clone("backup", "")
        self.db = self.sandbox.connect()
        self.db.execute("UPDATE outbox_epoch SET timeline = timeline - 1")  # makes the server's timeline appear new
        self.model.restore(self.copied)
        self.restored = True
        self.repeated = set(STREAMS)
        if self.saved:  # the Redis snapshot is now from an earlier epoch, so restoring it causes republishing
            self.saved = self.saved[0], set(STREAMS)
        self.newest.clear()

    def _disconnect(self) -> None:
        for session in [self.db, *self.sessions.values()]:
            session.close()
        self.sessions.clear()

    # --- retention

    @precondition(lambda self: self.model.committed)
    @rule(positions=st.sampled_from([10, 1000]))
    def an_hour_passes(self, positions: int) -> None:
        """Age the outbox, and skip `positions` as rolled-back transactions would."""
        self.db.execute("UPDATE outbox SET created_at = created_at - interval '1 hour'")
        self.db.execute(
            "UPDATE outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at - interval '1 hour'"
        )
        self.db.execute(
            "SELECT setval(pg_get_serial_sequence('outbox', 'position'), "
            "nextval(pg_get_serial_sequence('outbox', 'position')) + %s)",
            (positions,),
        )
        self.clock.now += 3600

    # --- guarantees

    def done(self) -> set[str]:
        """Return the IDs that every group has acknowledged."""
        return set.intersection(*self.received.values())

    def _read_batches(self, after: dict[str, int]) -> None:
        store = Store()
        for stream in STREAMS:
            topic = topic_of(stream)
            for batch, _ in store.batches.of_stream(self.db, stream, after.get(stream, 0), 1000):
                events = [row[ROW.index("event_id")] for row in store.windows.read_batch(self.db, batch, topic)]
                before = self.sealed.setdefault((batch.token, topic), events)
                self.model.check_batch(before, events, self.done())
                self.newest[stream] = batch.seq

    @invariant()
    def streams_match_model(self) -> None:
        done = self.done() | self.deleted
        for stream in STREAMS:
            ids = [fields[b"id"].decode() for _, fields in self.sandbox.redis.xrange(f"{{{stream}}}")]
            self.model.check_stream(stream, ids, done, stream in self.repeated)

    @precondition(lambda self: not self.idle)
    @rule()
    def drain_and_check(self) -> None:
        """Run relays and readers until idle, then check that no event was lost."""
        for writer in list(self.model.open):
            self.transaction(writer, "commits")
        for name in self._stopped():
            self.relays[name].resume()
        self.clock.slow = 0.0
        quiet = 0
        for _ in range(100):
            self.clock.now += 60
            counts = [each.iterate() for each in self.relays.values()]
            self.streams_match_model()
            if self.restored and any(isinstance(each.error, StaleRelay) for each in self.relays.values()):
                new_epoch(self._settings())  # required after a second restore from the same backup
            worked = any(c is None or c.sealed or c.repaired or c.behind or c.standing_by for c in counts)
            quiet = 0 if worked else quiet + 1
            if quiet == 3:
                break
            for group in GROUPS:
                for stream in STREAMS:
                    self.read(group, stream, 1000, True)
        assert quiet == 3, f"did not become idle: {counts}"
        for group, received in self.received.items():
            self.model.check_received(group, received)
        self._read_batches({})
        rows = self.db.execute("SELECT event_id::text FROM outbox").fetchall()
        self.model.check_outbox([event_id for (event_id,) in rows], self.done())
        self.idle = True
