"""Combined faults: concurrent writers that roll back, killed relays and consumers, and Redis flushes."""

from __future__ import annotations

import random
import subprocess
import threading
import time
from collections.abc import Callable

import psycopg
import pytest
import redis

from outbox import record
from outbox.embedded import ValkeyServer
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

WRITERS = 16
KEYS = 20
#: Commits between two faults, at least and at most. The maximum keeps a slow machine from getting more work.
MIN_COMMITS, MAX_COMMITS = 50, 80


class Writers:
    """Threads whose transaction ID order differs from their commit order, and that roll back at random.

    `committed` lists the IDs of committed events. The threads pause once it has `limit` items.
    """

    def __init__(self, harness: RelayHarness) -> None:
        self.harness = harness
        self._stopping = threading.Event()
        self.committed: list[str] = []
        self.limit = 0
        self.failures: list[BaseException] = []
        harness.db.execute(
            "CREATE TABLE public.entities (key text PRIMARY KEY, version bigint NOT NULL);"
            "INSERT INTO public.entities SELECT 'k' || i, 0 FROM generate_series(0, 19) i"
        )
        self._threads = [threading.Thread(target=self._run, args=(seed,)) for seed in range(WRITERS)]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        assert not self.failures

    def _run(self, seed: int) -> None:
        try:
            rnd = random.Random(seed)
            with psycopg.connect(self.harness.database_url) as connection:
                while not self._stopping.wait(rnd.random() * 0.1):
                    if len(self.committed) < self.limit:
                        self._write_event(connection, rnd)
        except BaseException as error:
            self.failures.append(error)

    def _write_event(self, connection: psycopg.Connection[tuple[int]], rnd: random.Random) -> None:
        if rnd.random() < 0.5:
            connection.execute("SELECT pg_current_xact_id()")  # before the lock
            time.sleep(rnd.random() * 0.005)
        key = f"k{rnd.randrange(KEYS)}"
        row = connection.execute(
            "UPDATE public.entities SET version = version + 1 WHERE key = %s RETURNING version", (key,)
        ).fetchone()
        assert row is not None
        event = self.harness.event(key=key, version=row[0])
        record(connection, event)
        time.sleep(rnd.random() * 0.01)
        if rnd.random() < 0.15:
            connection.rollback()
        else:
            connection.commit()
            self.committed.append(str(event.id))


@pytest.mark.long
@pytest.mark.parametrize(
    ("server", "kills"),
    [
        ("valkey9", 6),
        pytest.param("redis8", 4, marks=pytest.mark.extended),
        pytest.param("redis7", 4, marks=pytest.mark.extended),
    ],
)
def test_guarantees_hold_under_combined_faults(
    database_url: str, own_valkey: Callable[..., ValkeyServer], server: str, kills: int
) -> None:
    with RelayHarness(database_url, own_valkey(server).url) as harness:
        harness.make_tables()

        def consume() -> subprocess.Popen[bytes]:
            return harness.start(
                "consumer",
                "run",
                "tests.support.relay_harness:ledger",
                CONSUMER_CLAIM_SECONDS="1",
                CONSUMER_BLOCK_SECONDS="0.2",
                CONSUMER_CHECK_SECONDS="0.2",
            )

        consumers = [consume() for _ in range(2)]
        relays = [harness.start(OUTBOX_BATCH_ROWS="50") for _ in range(2)]
        eventually(harness.relays_connected)
        writers = Writers(harness)
        rnd = random.Random(7)

        def wait_for_progress() -> None:
            committed, applied = len(writers.committed), len(harness.effects())
            writers.limit = committed + MAX_COMMITS
            eventually(lambda: len(writers.committed) > committed + MIN_COMMITS)
            eventually(lambda: len(harness.effects()) > applied, poll_seconds=0.1)
            writers.limit += MAX_COMMITS  # the next fault must happen under load

        writers.start()
        try:
            for step in range(1, kills + 1):
                wait_for_progress()
                victim = rnd.randrange(2)
                relays[victim].kill()
                relays[victim].wait()
                relays[victim] = harness.start(OUTBOX_BATCH_ROWS="50")
                if step % 3 == 0:  # the surviving consumer mixes reclaimed and new deliveries
                    consumers[0].kill()
                    consumers[0].wait()
                    consumers = [consumers[1], consume()]
                if step % 3 == 2:
                    harness.redis.flushall()
        finally:
            writers.stop()
        # A flush with no registered group rebuilds the whole stream. Stop all processes first, because a relay could
        # register the group again.
        for process in (*consumers, *relays):
            process.kill()
            process.wait()
        eventually(lambda: harness.relays_connected() == 0)
        harness.db.execute("DELETE FROM public.outbox_group")
        harness.redis.flushall()
        relays = [harness.start(OUTBOX_BATCH_ROWS="50") for _ in range(2)]
        expected = set(writers.committed)
        assert len(expected) > 200
        eventually(lambda: set(harness.ids()) == expected, message=f"the stream holds all {len(expected)} events")
        consumers = [consume() for _ in range(2)]
        eventually(lambda: harness.effects().keys() == expected, message=f"effects of all {len(expected)} events")

        def is_fully_acknowledged() -> bool:
            """Effects do not prove this, because most predate the flush."""
            (group,) = harness.redis.xinfo_groups(harness.key())
            newest = harness.redis.xinfo_stream(harness.key())["last-generated-id"]
            return bool(group["last-delivered-id"] == newest and group["pending"] == 0)

        eventually(is_fully_acknowledged, ignoring=(redis.ResponseError, ValueError))  # the group may not exist yet
        assert set(harness.outbox()) == expected
        assert harness.violations() == {}
        assert harness.dead() == 0
        assert [consumer.poll() for consumer in consumers] == [None, None]
