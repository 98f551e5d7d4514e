"""Delayed events: how fast the relay publishes those that are due at once, and what the waiting ones cost.

Two outboxes share the servers. One has no waiting event, and the other has ten times `--events`, spread over the
measured topics. Each round does the same work in both, and a ratio is the median of the rounds' ratios.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from datetime import timedelta

import psycopg
import redis

from benchmarks.harness.measure import Bench
from benchmarks.reporting.report import text
from outbox import Event, Writer
from outbox.diagnostics.monitoring import status
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings

#: The IDs ascend, like those of the writer.
_ROWS = """
    SELECT (lpad(to_hex((extract(epoch FROM now()) * 1000)::bigint), 12, '0') || '70008000' || lpad(to_hex(n), 12, '0'))
               ::uuid AS event_id,
           {topic} AS topic, 'order.overdue' AS type, 'order-' || n AS key,
           convert_to('{{"amount_halala": 5000, "note": "' || repeat('x', 160) || '"}}', 'UTF8') AS data {due}
    FROM generate_series(1, {events}) n
"""
_COLUMNS = "event_id, topic, type, key, data"
_DUE_HEADER = "jsonb_build_object('outboxrunat', '2030-01-01T00:00:00.000000Z')"  # as the writer adds it
_BACKLOG = "backlog"


class Site:
    """An outbox in its own schema. Each public method does some work and returns its rate per second."""

    def __init__(self, bench: Bench, name: str, waiting: int) -> None:
        schema.upgrade(bench.postgres, "outbox", schema=name)
        self._name = name
        self._events = bench.events
        self._db = psycopg.connect(bench.postgres, autocommit=True)
        self._redis = redis.Redis.from_url(bench.valkey)
        self._settings = RelaySettings(
            database_url=bench.postgres,
            redis_url=bench.valkey,
            schema_name=name,
            key_prefix=f"{name}:",
            max_stream_length=10**9,  # no consumer reads the stream, so the default would pause it
        )
        self._fill_delayed(waiting, "'topic-' || n % 10", "now() + interval '1 day' + n * interval '1 second'")
        self._relay = Relay(self._settings)
        self._relay.run_once()

    def close(self) -> None:
        self._relay.close()
        self._redis.close()
        self._db.close()

    def backlog(self) -> float:
        rows = _ROWS.format(topic="'topic-1'", due="", events=self._events)
        self._db.execute(f"INSERT INTO {self._name}.outbox ({_COLUMNS}) {rows}; ANALYZE {self._name}.outbox")
        return self._publish()

    def due_at_once(self) -> float:
        self._fill_delayed(self._events, "'topic-1'", "now()")
        self._relay._delayed_events.timer.trigger()
        return self._publish()

    def record(self) -> float:
        return self._record(None)

    def record_delayed(self) -> float:
        return self._record(timedelta(days=30))

    def lone_event(self) -> float:
        """Each iteration also checks for due events, which a running relay does once per second."""
        writer = Writer(self._name)

        def publish() -> None:
            with self._db.transaction():
                writer.record(self._db, Event(topic="topic-2", type="order.placed", payload={}))
            self._relay._delayed_events.timer.trigger()
            self._relay.run_once()

        return _rate(publish, self._events // 200)

    def status(self) -> float:
        return _rate(lambda: status(self._settings), 1 + self._events // 10_000)

    def _fill_delayed(self, events: int, topic: str, due: str) -> None:
        rows = _ROWS.format(topic=topic, due=f", {due}, {_DUE_HEADER}", events=events)
        self._db.execute(f"INSERT INTO {self._name}.outbox_delayed ({_COLUMNS}, due_at, headers) {rows}")
        self._db.execute(f"VACUUM ANALYZE {self._name}.outbox_delayed")

    def _publish(self) -> float:
        self._db.execute("CHECKPOINT")
        stream = f"{self._name}:{{topic-1}}"
        target = self._redis.xlen(stream) + self._events
        started = time.perf_counter()
        while self._redis.xlen(stream) < target:
            self._relay.run_once()
        return self._events / (time.perf_counter() - started)

    def _record(self, run_at: timedelta | None) -> float:
        writer = Writer(self._name)

        def record() -> None:
            with self._db.transaction(force_rollback=True):
                writer.record(self._db, Event(topic="topic-3", type="order.placed", payload={}, run_at=run_at))

        return _rate(record, self._events // 20)


_WORK: dict[str, Callable[[Site], float]] = {
    _BACKLOG: Site.backlog,
    "due at once": Site.due_at_once,
    "lone event": Site.lone_event,
    "record": Site.record,
    "record with run_at": Site.record_delayed,
    "status": Site.status,
}


def _rate(call: Callable[[], object], times: int) -> float:
    started = time.perf_counter()
    for _ in range(times):
        call()
    return times / (time.perf_counter() - started)


def measure(bench: Bench, rounds: int) -> dict[str, tuple[list[float], list[float]]]:
    """Return each work's rates by round, without and with waiting events."""
    sites = [Site(bench, "empty", 0), Site(bench, "waiting", 10 * bench.events)]
    rates: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in _WORK}
    for number in range(rounds):
        for name, work in _WORK.items():
            for index in (0, 1) if number % 2 else (1, 0):
                rates[name][index].append(work(sites[index]))
    for site in sites:
        site.close()
    return rates


def _ratio(rates: list[float], baselines: list[float]) -> str:
    ratios = [rate / baseline for rate, baseline in zip(rates, baselines, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.delayed", description=__doc__)
    parser.add_argument("--events", type=int, default=100_000, help="events per backlog (default: 100,000)")
    parser.add_argument("--rounds", type=int, default=6, help="rounds (default: 6)")
    options = parser.parse_args()
    with Bench.on_new_servers(options.events) as bench:
        rates = measure(bench, options.rounds)
    rows = [["", "per second", f"ratio with {10 * options.events:,} waiting"]]
    for name, (empty, waiting) in rates.items():
        rows.append([name, f"{statistics.median(empty):,.0f}", _ratio(waiting, empty)])
    print(text(rows))
    print(f"\ndue at once against a backlog: {_ratio(rates['due at once'][0], rates[_BACKLOG][0])}")


if __name__ == "__main__":
    main()
