"""A workload with poison messages, duplicates, stale versions and killed workers, for ``consumer run --processes 2``.

Each valid event must be applied once, and each poison message dead-lettered once.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg
import redis

from outbox.envelope import uuid7
from tests.support.paths import ROOT

HANDLERS = """
import ctypes, os, signal
from consumer import Consumer, Order, Retry

load = Consumer("load", topics=["load"], retry=Retry(attempts=3, first_seconds=0.2))

APPLIED = "INSERT INTO applied VALUES (%(id)s)"
STATE = "INSERT INTO states VALUES (%(key)s, %(version)s) ON CONFLICT (key) DO UPDATE SET version = excluded.version"

@load.on("good", raw=True)
def good(event, database):
    database.execute(APPLIED, {"id": event.id})

@load.on("state", raw=True, order=Order.LATEST)
def state(event, database):
    database.execute(APPLIED, {"id": event.id})
    database.execute(STATE, {"key": event.key, "version": event.version})

@load.on("bad", raw=True)
def bad(event, database):
    database.execute(APPLIED, {"id": event.id})
    raise ValueError("bad")

@load.on("exit", raw=True)
def exit_process(event, database):
    os._exit(137)

@load.on("kill", raw=True)
def kill(event, database):
    os.kill(os.getpid(), signal.SIGKILL)

@load.on("crash", raw=True)
def crash(event, database):
    ctypes.string_at(0)
"""
PROCESSES = 2
#: A crash rolls back half a batch on average.
BATCH_SIZE = 500
_STALE_FRACTION = 0.05
_KILL_INTERVAL_SECONDS = 2.0
_TIMEOUT_SECONDS = 300.0


@dataclass
class Load:
    """A generated workload and its expected outcome.

    About 5% of the events carry a stale version. 1% always fail, 0.1% crash their process and 5% are duplicated.
    """

    events: int
    good: set[str] = field(default_factory=set)
    versioned: set[str] = field(default_factory=set)  # may be applied or skipped as stale
    bad: set[str] = field(default_factory=set)
    newest: dict[str, int] = field(default_factory=dict)

    def send(self, client: Any) -> None:
        rng = random.Random(1)
        pipeline, recent = client.pipeline(transaction=False), list[dict[str, str]]()
        for n in range(self.events):
            entry = self._entry(n, rng)
            pipeline.xadd("{load}", entry)
            recent = [*recent[-500:], entry]
            if rng.random() < 0.05:
                pipeline.xadd("{load}", rng.choice(recent))
            if n % 1000 == 999:
                pipeline.execute()
        pipeline.execute()

    def _entry(self, n: int, rng: random.Random) -> dict[str, str]:
        event_id, chance, kind = str(uuid7()), rng.random(), "good"
        entry = {
            "id": event_id,
            "subject": f"key-{n % 1000}",
            "data": '{"amount_halala":5000,"note":"' + "x" * 160 + '"}',
        }
        if chance < 0.01:
            kind = "bad"
        elif chance < 0.011:
            kind = ("exit", "kill", "crash")[n % 3]
        elif chance < 0.011 + 2 * _STALE_FRACTION:
            return entry | self._state(entry["id"], rng)
        (self.good if kind == "good" else self.bad).add(event_id)
        return entry | {"type": kind}

    def _state(self, event_id: str, rng: random.Random) -> dict[str, str]:
        """Return the fields of either a new or a stale version of a random key."""
        key = f"state-{rng.randrange(200)}"
        newest = self.newest.get(key, 0)
        stale = newest > 1 and rng.random() < 0.5
        version = rng.randrange(1, newest) if stale else newest + 1
        self.newest[key] = max(newest, version)
        self.versioned.add(event_id)
        return {"type": "state", "subject": key, "version": str(version)}


def run_load(postgres: str, valkey: str, load: Load) -> dict[str, int]:
    """Apply the load on an empty database and Redis server, and return the fault counts.

    Raises:
        AssertionError: An event was lost, applied twice, or not dead-lettered.
    """
    with psycopg.connect(postgres, autocommit=True) as db, redis.Redis.from_url(valkey) as client:
        db.execute(
            "CREATE TABLE IF NOT EXISTS applied (event_id uuid); "
            "CREATE TABLE IF NOT EXISTS states (key text PRIMARY KEY, version bigint)"
        )
        load.send(client)
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "poisoned.py").write_text(HANDLERS)
            with open(Path(folder, "log"), "wb") as log:
                parent = subprocess.Popen(
                    [
                        sys.executable,
                        "-m",
                        "consumer",
                        "run",
                        "poisoned:load",
                        "--processes",
                        str(PROCESSES),
                        "--log-level",
                        "warning",
                        "--log-format",
                        "json",
                    ],
                    cwd=folder,
                    stderr=log,
                    env=os.environ
                    | {
                        "DATABASE_URL": postgres,
                        "REDIS_URL": valkey,
                        "PYTHONPATH": f"{ROOT}:{folder}",
                        "CONSUMER_DEAD_LETTER_LIMIT": "0",
                        "CONSUMER_BATCH_SIZE": str(BATCH_SIZE),
                    },
                )
            try:
                killed = _wait(db, parent, load)
                _verify(db, client, load)
            except AssertionError:
                sys.stderr.write(Path(folder, "log").read_text()[-5000:])
                raise
            finally:
                parent.terminate()
                parent.wait()
            exits = Path(folder, "log").read_text().count("process_ended")
    return {"killed": killed, "process_exits": exits, "dead_letters": len(load.bad)}


def _wait(db: psycopg.Connection[Any], parent: subprocess.Popen[bytes], load: Load) -> int:
    """Wait for all valid events, killing workers periodically. Return the number of kills."""
    next_kill = 0.0
    killed = 0
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while True:
        row = db.execute("SELECT count(*) FROM processed_messages p WHERE outcome IN ('applied', 'stale')").fetchone()
        assert row is not None
        now = time.monotonic()
        if row[0] >= len(load.good) + len(load.versioned):
            return killed
        assert now < deadline, f"{row[0]} of {len(load.good) + len(load.versioned)}"
        if row[0] and now >= next_kill:
            next_kill = now + _KILL_INTERVAL_SECONDS
            with suppress(OSError, ValueError, IndexError):
                pids = Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().split()
                os.kill(int(pids[killed % PROCESSES]), signal.SIGKILL)
                killed += 1
        time.sleep(0.02)


def _verify(db: psycopg.Connection[Any], client: Any, load: Load) -> None:
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while True:
        dead_letters = Counter(str(found) for (found,) in db.execute("SELECT event_id FROM dead_letters"))
        if len(dead_letters) >= len(load.bad) and not client.xpending("{load}", "load")["pending"]:
            break
        assert time.monotonic() < deadline, (
            f"{len(dead_letters)} of {len(load.bad)} dead-lettered, {client.xpending('{load}', 'load')}"
        )
        time.sleep(0.1)
    assert dead_letters == Counter(load.bad), "unexpected or duplicate dead letters"
    applied = Counter(str(found) for (found,) in db.execute("SELECT event_id FROM applied"))
    assert set(applied.values()) == {1}, "applied twice"
    assert load.good <= set(applied) <= load.good | load.versioned, (
        "valid events were lost or poison messages were applied"
    )
    newest = dict(db.execute("SELECT key, version FROM states").fetchall())
    assert newest == load.newest, "an older version was applied over a newer one"
