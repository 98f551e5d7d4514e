"""What becomes slower as things grow: each pair of sides does the same with little and with much of something; the ratio is what
is left of the speed.

There are ten times as many retained rows, and fifty times as many in ledgers, as events that are measured (``--events``, 100,000); with
``--full`` a hundred and five hundred times: 10 and 50 million. Tables are filled inside the server, which is no part of any turn.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from typing import Any

import psycopg
import redis

from benchmarks.measure import Bench
from consumer import Consumer, Envelope
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.store import Store

_FILL = """
    INSERT INTO outbox (event_id, topic, type, key, version, data)
    SELECT {id}, '{topic}' || n %% %(topics)s, 'payment.received', 'wallet-' || n %% 1000, n,
           convert_to('{{"amount_halala": 5000, "note": "' || repeat('x', %(size)s) || '"}}', 'UTF8')
    FROM generate_series(1, %(events)s) n
"""
_DONE = "INSERT INTO processed_messages (consumer, event_id) SELECT 'wallet', {id} FROM generate_series(1, %(events)s)"
#: Rows that are sealed and that no stream is waiting for, as if they had been published and acknowledged long ago.
_RETAINED = """
    INSERT INTO outbox_batch (seq, epoch, prev, snap, after, last, done, events)
    SELECT 1, 1, '1:1:', pg_current_snapshot(), 0, max(position), true, count(*) FROM outbox
"""
_names = count()


def run(bench: Bench) -> None:
    """All pairs."""
    for pair in (_retained, _topics, _lanes, _groups, _payloads, _snapshot, _ledger, _backlog):
        pair(bench)


def _retained(bench: Bench) -> None:
    rows = bench.events * (100 if bench.full else 10)
    with _outbox(bench) as place:
        place.drain("relay, rows retained: 0", bench.events, role="baseline")
    with _outbox(bench) as place:
        place.make_room(rows)
        place.fill(rows)
        place.db.execute(_RETAINED)
        place.db.execute("VACUUM ANALYZE outbox")
        place.drain(f"relay, rows retained: {rows:,}", bench.events)


def _topics(bench: Bench) -> None:
    for topics in (1, 1000):
        with _outbox(bench) as place:
            place.drain(f"relay, topics: {topics:,}", bench.events, role=_role(topics), topics=topics)


def _lanes(bench: Bench) -> None:
    for lanes in (1, 64):
        with _outbox(bench, lanes={"payments0": lanes}) as place:
            place.drain(f"relay, lanes: {lanes}", bench.events, role=_role(lanes))


def _groups(bench: Bench) -> None:
    for groups in (1, 100):
        with _outbox(bench, trim_seconds=0.2) as place:  # looks at them more often than by default
            for number in range(groups):
                place.redis.xgroup_create("{payments0}", f"group-{number}", "0", mkstream=True)
            place.drain(f"relay, groups: {groups}", bench.events, role=_role(groups))


def _payloads(bench: Bench) -> None:
    """Here an event is a megabyte."""
    megabytes = max(10, bench.events // 500)
    for size, each in ((10_000, 100), (1_000_000, 1)):
        with _outbox(bench) as place:
            what = f"relay, a megabyte in payloads of: {size:,} bytes"
            place.drain(what, megabytes * each, role=_role(1 if each > 1 else 2), size=size, a_unit=each)


def _snapshot(bench: Bench) -> None:
    for held in (False, True):
        with _outbox(bench) as place, psycopg.connect(place.url) as reader:
            if held:
                reader.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
                reader.execute("SELECT pg_current_xact_id()")
            what = f"relay, another transaction: {'open since before' if held else 'none'}"
            place.drain(what, bench.events, role=_role(1 + held))


def _ledger(bench: Bench) -> None:
    rows = bench.events * (500 if bench.full else 50)
    for kind, event_id in (("UUIDv7", "uuidv7(-random() * interval '1 minute')"), ("UUIDv4", "gen_random_uuid()")):
        with _outbox(bench) as place:
            schema.upgrade(place.url, "consumer")
            place.consume(f"consumer, {kind}s in its ledger: 0", bench.events, event_id, role="baseline")
            place.remember(rows, event_id)
            place.consume(f"consumer, {kind}s in its ledger: {rows:,}", bench.events, event_id)


def _backlog(bench: Bench) -> None:
    """After an outage: the relay goes on only as fast as the consumer's acknowledgements make room in the stream."""
    for events in (bench.events, bench.events * (100 if bench.full else 10)):
        with _outbox(bench, max_stream_length=bench.events, trim_seconds=0.2, stream_keep_seconds=0) as place:
            place.make_room(events)
            place.fill(events)
            client = place.redis
            client.xgroup_create("{payments0}", "reader", "0", mkstream=True)
            before = client.info("memory")["used_memory"]
            reader = subprocess.Popen([sys.executable, "-m", __name__, bench.valkey, str(events)])
            while not client.xinfo_consumers("{payments0}", "reader"):  # it is starting
                time.sleep(0.01)
            with bench.turn(f"relay and a reader, backlog: {events:,}", role=_role(events // bench.events)) as turn:
                most = 0
                while reader.poll() is None:
                    place.relay.run_once()
                    most = max(most, client.info("memory")["used_memory"] - before)
                turn.events, turn.details["valkey_mb"] = events, round(most / 1e6)
            assert reader.returncode == 0


def read(valkey: str, events: int) -> None:
    """The reader: acknowledges as many as there are."""
    with redis.Redis.from_url(valkey) as client:
        while events:
            reply: Any = client.xreadgroup("reader", "one", {"{payments0}": ">"}, count=2000, block=1000)
            for _, pages in reply.items() if isinstance(reply, dict) else reply:
                entries = pages[0] if isinstance(reply, dict) else pages
                client.xack("{payments0}", "reader", *(receipt for receipt, _ in entries))
                events -= len(entries)


class _Place:
    """A database of its own, with an outbox and its relay."""

    def __init__(self, bench: Bench, url: str, db: psycopg.Connection[Any], client: redis.Redis, relay: Relay) -> None:
        self.bench, self.url, self.db, self.redis, self.relay = bench, url, db, client, relay

    def make_room(self, events: int) -> None:
        """Partitions for so many, which a running relay makes as they come."""
        Store().partitions.create(self.db, 1_000_000, events // 1_000_000 + 3)

    def fill(self, events: int, *, topics: int = 1, size: int = 160, event_id: str = "gen_random_uuid()") -> None:
        self._insert(_FILL.format(id=event_id, topic="payments"), events, {"topics": topics, "size": size})

    def remember(self, events: int, event_id: str) -> None:
        """Rows of events that were processed before. Their index is made when they are there: 50 million would take an hour else."""
        key = "CONSTRAINT processed_messages_pkey"
        self.db.execute("SET maintenance_work_mem = '1GB'")
        self.db.execute(f"ALTER TABLE processed_messages DROP {key}")
        self._insert(_DONE.format(id=event_id), events, {})
        self.db.execute(f"ALTER TABLE processed_messages ADD {key} PRIMARY KEY (consumer, event_id)")
        self.db.execute("VACUUM ANALYZE processed_messages")

    def _insert(self, statement: str, events: int, parameters: dict[str, Any]) -> None:
        """A million a transaction, and as many transactions at once as there are cores."""

        def insert(some: int) -> None:
            with psycopg.connect(self.url, autocommit=True) as db:
                db.execute(statement, {"events": some, **parameters})

        with ThreadPoolExecutor(os.cpu_count()) as inserting:
            list(inserting.map(insert, (min(1_000_000, events - before) for before in range(0, events, 1_000_000))))

    def drain(
        self, what: str, events: int, *, role: str = "", topics: int = 1, size: int = 160, a_unit: int = 1
    ) -> None:
        """The relay's turn. Its streams are there, as they are when it has run for a while."""
        self.fill(topics, topics=topics)
        self._publish(topics)
        self.fill(events, topics=topics, size=size)
        self.db.execute("VACUUM ANALYZE outbox")
        with self.bench.turn(what, role=role) as turn:
            turn.events = self._publish(events) // a_unit

    def _publish(self, events: int) -> int:
        published = 0
        while published < events:
            counts = self.relay.run_once()
            published += counts.published + counts.repaired
        assert published == events
        return published

    def consume(self, what: str, events: int, event_id: str, role: str = "") -> None:
        """A worker's turn, whose handler does nothing: what is left is the ledger."""
        consumer = Consumer("wallet", topics=["payments0"])
        consumer.on_batch("payment.received", raw=True)(_nothing)
        settings = ConsumerSettings(database_url=self.url, redis_url=self.bench.valkey)  # type: ignore[arg-type]  # text
        worker = Worker(consumer, settings)
        worker.run_once()  # makes partitions, and its group
        self.fill(events, event_id=event_id)
        self._publish(events)
        with self.bench.turn(what, role=role) as turn:
            while turn.events < events:
                turn.events += sum(worker.run_once().values())
        worker.close()


def _nothing(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    """What a handler does is no part of it."""


@contextmanager
def _outbox(bench: Bench, **settings: Any) -> Iterator[_Place]:
    name = f"growth_{next(_names)}"
    url = bench.postgres.rpartition("/")[0] + f"/{name}"
    with psycopg.connect(bench.postgres, autocommit=True) as server, redis.Redis.from_url(bench.valkey) as client:
        client.flushall()  # the server is the round's own
        server.execute(f"CREATE DATABASE {name}")
        try:
            schema.upgrade(url, "outbox")
            relay = Relay(RelaySettings(database_url=url, redis_url=bench.valkey, **settings))  # type: ignore[arg-type]  # text
            with closing(relay), psycopg.connect(url, autocommit=True) as db:
                relay.run_once()  # makes partitions
                yield _Place(bench, url, db, client, relay)
        finally:
            server.execute(f"DROP DATABASE {name} WITH (FORCE)")


def _role(size: int) -> str:
    return "baseline" if size == 1 else ""


if __name__ == "__main__":
    read(sys.argv[1], int(sys.argv[2]))
