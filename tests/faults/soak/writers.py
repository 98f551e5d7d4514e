"""Producers for the soak test: update accounts and record events, reconnecting after failures."""

from __future__ import annotations

import math
import random
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg

from outbox import Event, record
from tests.faults.soak import products
from tests.proof import history
from tests.support.relay_harness import LATEST, TOPIC
from tests.support.waiting import eventually

KEYS = 20
#: Versions come from the business row, so they are reused after a failover.
_UPDATES = {
    "credited": "UPDATE public.accounts SET version = version + 1, balance = balance + %s WHERE key = %s",
    LATEST: "UPDATE public.accounts SET version = version + 1, credit_limit = %s WHERE key = %s",
}
_JOURNAL = "INSERT INTO public.journal SELECT unnest(%s::uuid[]), %s, %s, %s, %s"


class Writers:
    """Threads that write until stopped.

    Args:
        quota: Transactions to run before waiting for `allow_more`. With a quota, a slow machine gets no larger backlog.
        with_products: Each transaction also changes the recorded table.

    Attributes:
        tried: Events whose COMMIT was sent, with its start (`time.monotonic`).
        committed: Events whose COMMIT was confirmed, with its start and end (`time.monotonic`).
        connections_lost: Number of database errors.
    """

    def __init__(self, database_url: str, threads: int, quota: float = math.inf, with_products: bool = False) -> None:
        self._with_products = with_products
        self.tried: dict[history.Event, float] = {}
        self.committed: dict[history.Event, tuple[float, float]] = {}
        self.connections_lost = 0
        self._url, self._stop = database_url, threading.Event()
        self._quota = self._remaining = quota
        self._failures: list[BaseException] = []
        self._is_paused, self._writing = False, [threading.Lock() for _ in range(threads)]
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

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let the open transactions finish, and start none during the block."""
        self._is_paused = True
        try:
            with ExitStack() as stack:
                for lock in self._writing:
                    stack.enter_context(lock)
                yield
        finally:
            self._is_paused = False

    def set_limits(self, database_url: str, keys: Iterable[str]) -> set[history.Event]:
        """Commit a new limit for each key from the calling thread, and return the events."""
        events: set[history.Event] = set()
        with psycopg.connect(database_url) as connection:
            for key in keys:
                written = _change(connection, key, LATEST, random.randrange(1, 1_000_000))
                self._commit(connection, written)
                events.update(written)
        return events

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
                        if self._remaining > 0 and not self._is_paused:
                            with self._writing[seed]:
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
        twice = kind == LATEST and rng.random() < 0.1  # a repeated version must have no effect
        events = _change(connection, key, kind, rng.randrange(1, 1_000_000), 1 + twice)
        if self._with_products:
            products.write(connection, rng)
        time.sleep(rng.random() * 0.1)  # limits the rate so that consumers can keep up
        if rng.random() < 0.1:
            connection.rollback()
        else:
            self._commit(connection, events)

    def _commit(self, connection: psycopg.Connection[Any], events: list[history.Event]) -> None:
        begin = time.monotonic()
        self.tried |= dict.fromkeys(events, begin)
        connection.commit()
        self.committed |= dict.fromkeys(events, (begin, time.monotonic()))


def _change(
    connection: psycopg.Connection[Any], key: str, kind: str, amount: int, copies: int = 1
) -> list[history.Event]:
    """Update an account, and record the change in the outbox and in the journal, which retention does not affect."""
    [(version,)] = connection.execute(f"{_UPDATES[kind]} RETURNING version", (amount, key))
    events = [
        Event(topic=TOPIC, type=kind, key=key, version=version, payload={"amount": amount}) for _ in range(copies)
    ]
    record(connection, *events)
    connection.execute(_JOURNAL, ([event.id for event in events], kind, key, version, amount))
    return [history.Event(str(event.id), kind, key, version) for event in events]
