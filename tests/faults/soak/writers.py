"""Producers for the soak test: update accounts and record events, reconnecting after failures."""

from __future__ import annotations

import math
import random
import threading
import time

import psycopg

from outbox import Event, record
from tests.proof import history
from tests.support.relay_harness import LATEST, TOPIC
from tests.support.waiting import eventually

KEYS = 20


class Writers:
    """Threads that write until stopped.

    Args:
        quota: Transactions to run before waiting for `allow_more`. With a quota, a slow machine gets no larger backlog.

    Attributes:
        tried: Events whose COMMIT was sent.
        committed: Events whose COMMIT was confirmed, with its start and end (`time.monotonic`).
        connections_lost: Number of database errors.
    """

    def __init__(self, database_url: str, threads: int, quota: float = math.inf) -> None:
        self.tried: set[history.Event] = set()
        self.committed: dict[history.Event, tuple[float, float]] = {}
        self.connections_lost = 0
        self._url, self._stop = database_url, threading.Event()
        self._quota = self._remaining = quota
        self._failures: list[BaseException] = []
        self._threads = [threading.Thread(target=self._run, args=(seed,)) for seed in range(threads)]
        for thread in self._threads:
            thread.start()

    def allow_more(self) -> None:
        """Renew the quota."""
        self._remaining = self._quota

    def wait_for_commits(self) -> None:
        """Renew the quota and wait for a few commits, so that the next fault has events to affect."""
        wanted = len(self.committed) + 3
        self.allow_more()
        eventually(lambda: len(self.committed) >= wanted, 60, "the writers commit")

    def stop(self) -> None:
        """Stop the threads and raise their first error that was not a database error."""
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if self._failures:
            raise self._failures[0]

    def _run(self, seed: int) -> None:
        rng = random.Random(seed)
        while not self._stop.is_set():
            try:
                # Prepared statements are disabled for PgBouncer.
                with psycopg.connect(self._url, connect_timeout=2, prepare_threshold=None) as connection:
                    while not self._stop.is_set():
                        if self._remaining > 0:
                            self._write(connection, rng)
                            self._remaining -= 1  # not atomic, but the quota need not be exact
                        else:
                            self._stop.wait(0.02)
            except psycopg.Error:
                self.connections_lost += 1
                self._stop.wait(0.1)
            except BaseException as error:
                self._failures.append(error)
                return

    def _write(self, connection: psycopg.Connection[tuple[int]], rng: random.Random) -> None:
        key, kind = f"k{rng.randrange(KEYS)}", rng.choice(("credited", "credited", LATEST))
        amount = rng.randrange(1, 1000) if kind == "credited" else 0
        row = connection.execute(
            "UPDATE public.accounts SET version = version + 1, balance = balance + %s WHERE key = %s RETURNING version",
            (amount, key),
        ).fetchone()
        assert row is not None
        twice = kind == LATEST and rng.random() < 0.1  # a repeated version must have no effect
        events = [
            Event(topic=TOPIC, type=kind, key=key, version=row[0], payload={"amount": amount}) for _ in range(1 + twice)
        ]
        record(connection, *events)
        time.sleep(rng.random() * 0.1)  # limits the rate so that consumers can keep up
        if rng.random() < 0.1:
            connection.rollback()
            return
        observed = [history.Event(str(event.id), kind, key, row[0]) for event in events]
        self.tried.update(observed)
        begin = time.monotonic()
        connection.commit()
        self.committed |= dict.fromkeys(observed, (begin, time.monotonic()))
