"""A small service that runs for months. `test_months.py` starts it on servers that share its simulated clock.

Prints one JSON object per day with the sizes of the tables and of the Redis keys.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from pathlib import Path
from typing import Any

from psycopg import sql
from sqlalchemy.orm import Session

import outbox.clock
from consumer import Consumer, Envelope, Order, Retry
from outbox import Job, record
from tests.support.backfill import BackfillHarness
from tests.support.relay_harness import LATEST, TOPIC, note

#: Per day. A queue keeps its last 1,000 finished jobs, so its keys level off after 50 days.
EVENTS, JOBS, QUEUE = 2, 20, "mail"

events = Consumer("events", topics=[TOPIC], retry=Retry(first_seconds=0.001))
events.on(LATEST, order=Order.LATEST)(note)
jobs = Consumer("jobs", queues=[QUEUE])
jobs.job("send")(note)


@events.on("credited", order=Order.KEY)
def credit(event: Envelope, session: Session) -> None:
    if event.payload["fails"] and event.delivery_count == 1:
        raise ValueError("the first attempt fails")
    note(event, session)


@jobs.periodic(cron="30 2 * * *")
def nightly(job: Envelope, session: Session) -> None:
    note(job, session)


class Clock:
    """Steps libfaketime's wall clock in all processes, and the monotonic clock in this one."""

    def __init__(self) -> None:
        self._file, self._offset = Path(os.environ["FAKETIME_TIMESTAMP_FILE"]), 0
        monotonic = outbox.clock.monotonic
        outbox.clock.monotonic = lambda: monotonic() + self._offset

    def step(self, seconds: int) -> None:
        self._offset += seconds
        written = self._file.with_suffix(".new")
        written.write_text(f"+{self._offset}")
        written.chmod(0o644)
        written.replace(self._file)


class Service(BackfillHarness):
    def work(self, day: int, clock: Clock) -> None:
        """Record and process one day's events. Every key is new, so per-key state must expire too."""
        expected = self.one("SELECT count(*) FROM public.effects WHERE type <> 'nightly'") + 2 * EVENTS + JOBS
        for number in range(EVENTS):
            self.write(key=f"{day}-{number}", payload={"fails": number == 0})
            self.write(key=f"{day}-{number}", type=LATEST)
        with self.db.transaction():
            record(self.db, *(Job(queue=QUEUE, type="send", payload={}) for _ in range(JOBS)))
        for _ in range(100):
            self.run_round(clock, 1)
            if self.one("SELECT count(*) FROM public.effects WHERE type <> 'nightly'") >= expected:
                break

    def run_round(self, clock: Clock, seconds: int) -> None:
        clock.step(seconds)
        for process in self.running:
            process.run_once()

    def sizes(self) -> dict[str, int]:
        """Count each table's rows, the partitions, the Redis keys and the elements of all keys but single jobs."""
        tables = self.db.execute("""
            SELECT relname FROM pg_class
            WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p') AND NOT relispartition
        """).fetchall()
        count = sql.SQL("SELECT count(*) FROM public.{}")
        sizes = {name: self.one(count.format(sql.Identifier(name)).as_string()) for (name,) in tables}
        del sizes["effects"]
        keys = self.redis.keys()
        sizes |= {"partitions": self.one("SELECT count(*) FROM pg_inherits"), "Redis keys": len(keys)}
        lengths = {b"stream": "XLEN", b"hash": "HLEN", b"list": "LLEN", b"set": "SCARD", b"zset": "ZCARD"}
        for key in keys:
            if b":job:" not in key and (command := lengths.get(self.redis.type(key))):
                sizes[key.decode()] = self.redis.execute_command(command, key)
        return sizes

    def age_days(self, table: str, column: str) -> float:
        query = sql.SQL("SELECT coalesce(extract(epoch FROM now() - min({})) / 86400, 0)::float8 FROM public.{}")
        return float(self.one(query.format(sql.Identifier(column), sql.Identifier(table)).as_string()))


def main(database_url: str, redis_url: str, days: int) -> None:
    logging.basicConfig(level=logging.WARNING, format="%(name)s: %(message).150s")
    clock = Clock()
    with Service(database_url, redis_url) as service:
        service.running.append(service.relay())
        for consumer in (events, jobs):
            service.start_worker(consumer, block_seconds=0.001)
        for day in range(days):
            service.work(day, clock)
            service.run_round(clock, 22 * 3600)
            service.run_round(clock, 2 * 3600)
            report: dict[str, Any] = {
                "sizes": service.sizes(),
                "outbox_days": service.age_days("outbox", "created_at"),
                "ledger_days": service.age_days("processed_messages", "processed_at"),
                "effects": service.one("SELECT count(*), count(DISTINCT event_id) FROM public.effects"),
            }
            print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
