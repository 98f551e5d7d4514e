"""``python -m benchmarks.behaviour`` (``make behaviour``): what ours and other outbox libraries do when something goes wrong.

Every cell is tried, on servers of its own: real programs are killed and real servers emptied at the moment that its row names. What counts is
what the wallets have in the end. Each library runs with its defaults: what makes it faster may make it forget more when it is killed. Only
what takes long is shortened: where a library waits for a time of Redis' to pass, entries are made older and keys expire at once.

The result goes to a JSON file, from which ``make reference`` makes the table of the documentation.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import date
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psycopg
import redis
from psycopg import sql

from benchmarks.measure import value
from benchmarks.outboxes import DJANGO, FASTSTREAM, NODII, OMNI_BOX, OURS
from benchmarks.peers.environments import ROOT, Library, Unavailable, running
from benchmarks.peers.wallet import AMOUNT
from outbox.embedded import PostgresServer, ValkeyServer
from tests.support.proxy import Proxy, port_of, through

RESULTS = ROOT / "benchmarks/behaviour.json"
LIBRARIES = {
    "outbox-consumer": OURS, "faststream-outbox": FASTSTREAM, "django-reliable-outbox": DJANGO, "nodii-outbox-dispatcher": NODII,
    "omni-box": OMNI_BOX,
}  # fmt: skip
_PATIENCE_SECONDS = 15.0
#: A relay that was killed may hold events for a minute, by PostgreSQL's clock.
_LEASE_SECONDS = 90.0
_LATE_SECONDS = 1.5
_LONG_MS = 3_600_000


@dataclass(frozen=True)
class Cell:
    """What happened, in few words, and whether that is what one wants."""

    text: str
    good: bool


class Place:
    """One library with its tables, on a database and a Redis of its own."""

    def __init__(self, library: Library, postgres: str, valkey: ValkeyServer, settings: Mapping[str, str]) -> None:
        self.library, self.valkey = library, valkey
        self.db = psycopg.connect(postgres, autocommit=True)
        self.redis = redis.Redis.from_url(valkey.url)
        self.environment = library.environment(postgres, valkey.url, **settings)
        library.call(self.environment, "setup")

    def record(self, count: int = 1, *options: str) -> None:
        """Raises Unavailable when the library refuses."""
        self.library.call(self.environment, "record", str(count), *options)

    @contextmanager
    def held(self, *options: str) -> Iterator[None]:
        """Record an event, and commit at the end of the block."""
        command = ["python3", "-m", f"benchmarks.peers.{self.library.module}", "record", "1", "--hold", *options]
        with subprocess.Popen(
            command, env=self.environment, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.stdout.readline() == "held\n"
            yield
            process.stdin.write("\n")

    @contextmanager
    def relay(self, proxy: Proxy | None = None) -> Iterator[int]:
        """Its publisher, through the proxy to Redis if there is one; gives the process."""
        with self._running("relay", proxy) as pid:
            yield pid

    @contextmanager
    def consumer(self, proxy: Proxy | None = None, **settings: str) -> Iterator[int]:
        with self._running("consume", proxy, **settings) as pid:
            yield pid

    def _running(self, word: str, proxy: Proxy | None, **settings: str) -> Any:
        url = through(proxy, self.valkey.url) if proxy else self.valkey.url
        environment = {**self.environment, "REDIS_URL": url, **settings}
        return running(f"python3 -m benchmarks.peers.{self.library.module} {word}", environment)

    def done(self, *numbers: int) -> list[int]:
        """How many times the event of each of these wallets took effect."""
        found = dict(self.db.execute("SELECT id, balance / %s FROM wallet", (AMOUNT,)).fetchall())
        return [int(found[f"wallet-{number}"]) for number in numbers]

    def outcome(self, *numbers: int, seconds: float = _PATIENCE_SECONDS) -> Cell:
        """What became of events for these wallets, one each, once they are done or nobody can expect it any more."""
        until(lambda: all(self.done(*numbers)), seconds)
        time.sleep(_LATE_SECONDS)
        times = self.done(*numbers)
        lost, twice = times.count(0), sum(number > 1 for number in times)
        if not lost and not twice:
            return Cell("once", True)
        if lost and twice:
            return Cell(f"{lost} of {len(times)} lost, {twice} applied twice", False)
        share = (
            "" if len(times) == 1 else "all " if len(times) in (lost, twice) else f"{lost or twice} of {len(times)} "
        )
        return Cell(f"{share}{'lost' if lost else 'applied twice'}", False)

    def streams(self) -> Iterator[str]:
        for key in self.redis.scan_iter(_type="stream"):
            yield key.decode()

    def entries(self) -> int:
        """How many there are in all streams."""
        return sum(self.redis.xlen(stream) for stream in self.streams())

    def pending(self) -> int:
        """How many were read by a consumer and not acknowledged."""
        return sum(group["pending"] for stream in self.streams() for group in self.redis.xinfo_groups(stream))

    def later(self) -> None:
        """To Redis, all that is pending was read an hour ago."""
        for stream in self.streams():
            for group in self.redis.xinfo_groups(stream):
                for entry in self.redis.xpending_range(stream, group["name"], "-", "+", 1000):
                    self.redis.xclaim(
                        stream, group["name"], entry["consumer"], 0, [entry["message_id"]], idle=_LONG_MS, justid=True
                    )

    def much_later(self) -> None:
        """As after an hour without any client: keys with a time to live are gone, too."""
        self.later()
        for key in self.redis.scan_iter():
            if self.redis.ttl(key) >= 0:
                self.redis.delete(key)

    def found(self, text: str) -> set[str]:
        """Tables that have this text in a row."""
        names = self.db.execute("SELECT relid::regclass::text FROM pg_stat_user_tables WHERE schemaname = 'public'")
        query = "SELECT count(*) FROM {} AS each WHERE each::text LIKE ANY (%s)"
        patterns = [f"%{text}%", f"%{text.encode().hex()}%"]
        return {
            name for (name,) in names.fetchall() if value(self.db, sql.SQL(query).format(sql.SQL(name)), (patterns,))
        }


def until(condition: Callable[[], object], seconds: float = _PATIENCE_SECONDS) -> bool:
    """Whether it came true in time."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.1)
    return True


def kill(pid: int) -> None:
    """-9, with all its children."""
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


class _Silent(Proxy):
    """Says nothing more to the relay once Redis has an event."""

    def __init__(self, place: Place) -> None:
        self._place = place
        super().__init__(port_of(place.valkey.url))

    @property
    def drop_replies(self) -> bool:
        return self._place.entries() > 0

    @drop_replies.setter
    def drop_replies(self, _: bool) -> None:
        pass


# --- the rows ------------------------------------------------------------------------------------------------------------


def rollback(place: Place) -> Cell:
    """Ten events are recorded in a transaction that rolls back, another one in the next"""
    with place.relay(), place.consumer():
        place.record(10, "--rollback")
        place.record(1, "--wallet", "wallet-99")
        until(lambda: all(place.done(99)))
        time.sleep(_LATE_SECONDS)
        published = place.entries() - 1
    return Cell(f"{published} published" if published else "nothing published", not published)


def relay_killed(place: Place) -> Cell:
    """Redis has the events, the answer is held back, and the relay is killed with -9; another one starts"""
    place.record(10)
    with _Silent(place) as proxy, place.relay(proxy) as pid:
        assert until(place.entries), "the relay published nothing"
        time.sleep(0.2)
        kill(pid)
    place.much_later()
    with place.relay(), place.consumer():
        return place.outcome(*range(10), seconds=_LEASE_SECONDS)


def consumer_killed(place: Place) -> Cell:
    """The consumer is killed with -9 when it sends its first acknowledgement, which does not arrive; another one starts"""
    place.record(10)
    with place.relay(), Proxy(port_of(place.valkey.url)) as proxy:
        with place.consumer(proxy) as pid:

            def die(_: int) -> Any:
                kill(pid)
                return "before"

            proxy.cut_at(b"XACK", die)
            assert until(lambda: proxy.cuts), "nothing was acknowledged"
        place.much_later()
        with place.consumer():
            return place.outcome(*range(10))


def same_id(place: Place) -> Cell:
    """The producer records an event, does not know whether it worked, and records it again with the same id"""
    same = str(uuid.uuid4())
    with place.relay(), place.consumer():
        place.record(1, "--id", same)
        with suppress(Unavailable):  # a refusal is as good
            place.record(1, "--id", same)
        return place.outcome(0)


def older_version(place: Place) -> Cell:
    """Version 5 of a wallet is applied, then version 3 arrives"""
    with place.relay(), place.consumer():
        place.record(1, "--version", "5")
        assert until(lambda: all(place.done(0))), "version 5 was not applied"
        place.record(1, "--version", "3")
        place.record(1, "--wallet", "wallet-1")
        until(lambda: all(place.done(1)))
        time.sleep(_LATE_SECONDS)
        return Cell("ignored", True) if place.done(0) == [1] else Cell("applied over the newer one", False)


def poison(place: Place) -> Cell:
    """PostgreSQL refuses the UPDATE of one event every time; ten others follow"""
    place.db.execute("ALTER TABLE wallet ADD CHECK (balance >= 0)")
    with tempfile.NamedTemporaryFile("w", suffix=".json") as odd:
        odd.write('"poisonous"')
        odd.flush()
        place.record(1, "--wallet", "wallet-99", "--amount", str(-AMOUNT), "--odd", odd.name)
    before = place.found("poisonous")
    with place.relay(), place.consumer():
        until(place.pending)
        place.record(10)
        others = place.outcome(*range(10))
        if others.text != "once":
            return Cell(f"others: {others.text}", False)
        aside = until(lambda: place.later() or not place.pending())
        tables = place.found("poisonous") - before
    if tables and aside:
        return Cell("others go on; kept in PostgreSQL", True)
    return Cell(f"others go on; {'dropped' if aside else 'tried for ever'}", False)


def redis_emptied(place: Place) -> Cell:
    """Ten events are in Redis, no consumer has read them; Redis is killed and starts empty; then comes an eleventh, and the consumer"""
    with place.relay():
        place.record(10)
        assert until(lambda: place.entries() >= 10), "the relay published nothing"
        groups = {stream: [group["name"] for group in place.redis.xinfo_groups(stream)] for stream in place.streams()}
        time.sleep(_LATE_SECONDS)
        place.valkey.kill()
        place.valkey.start()
        time.sleep(_LATE_SECONDS)
        for stream, names in groups.items():  # as `setup` did
            for name in names:
                with suppress(redis.ResponseError):
                    place.redis.xgroup_create(stream, name, "0", mkstream=True)
        place.record(1, "--wallet", "wallet-10")
        with place.consumer():
            assert until(lambda: all(place.done(10)), 40), "nothing works after Redis was away"
            return place.outcome(*range(10))


def out_of_order(place: Place) -> Cell:
    """An event is recorded, another one after it; the second commits and is applied, then the first commits"""
    with place.relay(), place.consumer():
        with place.held("--wallet", "wallet-0"):
            place.record(1, "--wallet", "wallet-1")
            until(lambda: all(place.done(1)))
        return place.outcome(0, 1)


def long_transaction(place: Place) -> Cell:
    """Somebody else's transaction has written a row and stays open; ten events are recorded meanwhile"""
    place.db.execute("CREATE TABLE other (id int)")
    with psycopg.connect(place.db.info.dsn) as open_one, place.relay(), place.consumer():
        open_one.execute("INSERT INTO other VALUES (1)")
        place.record(10)
        found = place.outcome(*range(10))
    return Cell("goes on", True) if found.good else Cell(f"meanwhile {found.text}", False)


def _deep(levels: int) -> Any:
    return [_deep(levels - 1)] if levels else []


ODD = {
    "empty values": ["", {}, [], None, 0],
    "900 kB": "m" * 900_000,
    "5 MB": "m" * 5_000_000,
    "Unicode": "é 漢 \U0001f600 \u2028 \u202e",
    "a NUL character": "a\u0000b",
    "50 levels": _deep(50),
    "200 levels": _deep(200),
    "integers beyond 64 bits": [2**63, -(2**64), 10**30],
}  # fmt: skip


def odd_payloads(place: Place) -> Cell:
    """Payloads with empty values, 900 kB, 5 MB, all kinds of Unicode, a NUL character, 50 and 200 levels, and integers beyond 64 bits. To refuse
    one when it is recorded is a limit, to lose or change one later a fault"""
    refused, missing = [], []
    with tempfile.TemporaryDirectory() as folder, place.relay(), place.consumer(RECEIVED=folder):
        for name, odd in ODD.items():
            file = Path(folder).with_suffix(".json")
            file.write_text(json.dumps(odd))
            try:
                place.record(1, "--odd", str(file))
            except Unavailable:
                refused.append(name)
            else:
                if not until(lambda odd=odd: odd in _received(folder)):  # type: ignore[misc]
                    missing.append(name)
            file.unlink()
    said = [f"refuses {', '.join(refused)}"] * bool(refused) + [f"loses or changes {', '.join(missing)}"] * bool(
        missing
    )
    return Cell("; ".join(said) or "all the same at the other end", not missing)


def _received(folder: str) -> list[Any]:
    found = []
    for file in Path(folder).iterdir():
        with suppress(ValueError):  # it is being written
            found.append(json.loads(file.read_text()).get("odd"))
    return found


ROWS: dict[str, Callable[[Place], Cell]] = {
    "The transaction rolls back": rollback,
    "Relay killed after publishing": relay_killed,
    "Consumer killed after its COMMIT": consumer_killed,
    "The same event recorded twice": same_id,
    "An older version arrives late": older_version,
    "An event that always fails": poison,
    "Redis restarts empty": redis_emptied,
    "Commits in another order than ids": out_of_order,
    "A transaction stays open": long_transaction,
    "Odd payloads": odd_payloads,
}


def tried(library: Library, row: str, database: str, valkey: ValkeyServer, **settings: str) -> Cell:
    """One cell, on an empty database and a Redis that it may kill."""
    place = Place(library, database, valkey, settings)
    try:
        return ROWS[row](place)
    finally:
        place.db.close()
        place.redis.close()


# --- the table -----------------------------------------------------------------------------------------------------------


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.behaviour", description=__doc__.split("\n\n")[0])  # type: ignore[union-attr]
    parser.add_argument("libraries", nargs="*", metavar="LIBRARY", help=f"default: {', '.join(LIBRARIES)}")
    parser.add_argument("--rows", default="", help="only rows with this in their names")
    parser.add_argument("--json", type=Path, default=RESULTS, help="where the cells go; others there are kept")
    arguments = parser.parse_args()
    if unknown := set(arguments.libraries) - set(LIBRARIES):
        parser.error(f"no library {', '.join(sorted(unknown))}; there are {', '.join(LIBRARIES)}")
    names = arguments.libraries or list(LIBRARIES)
    rows = [row for row in ROWS if arguments.rows.lower() in row.lower()]
    with PostgresServer(settings={"fsync": "off"}) as postgres, ThreadPoolExecutor(len(names)) as threads:
        found = list(threads.map(lambda name: _column(name, rows, postgres.url), names))
    before = json.loads(arguments.json.read_text())["libraries"] if arguments.json.exists() else {}
    libraries = {}
    for name in LIBRARIES:
        cells = before.get(name, {}).get("cells", {})
        if name in names:
            cells |= found[names.index(name)]
            libraries[name] = {"version": _version(name), "date": f"{date.today()}", "cells": cells}
        elif cells:
            libraries[name] = before[name]
    results = {"rows": {row: try_it.__doc__ for row, try_it in ROWS.items()}, "libraries": libraries}
    arguments.json.write_text(json.dumps(results, indent=1, ensure_ascii=False) + "\n")
    print(f"\nAll cells are in {arguments.json}.")
    return 0


def _column(name: str, rows: list[str], postgres: str) -> dict[str, dict[str, object]]:
    cells = {}
    for row in rows:
        started = time.monotonic()
        database = f"behaviour_{uuid.uuid4().hex[:12]}"
        with psycopg.connect(postgres, autocommit=True) as db:
            db.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(database)))
        try:
            with ValkeyServer() as valkey:
                cell = tried(LIBRARIES[name], row, f"{postgres.rpartition('/')[0]}/{database}", valkey)
        except (Unavailable, AssertionError) as error:
            cell = Cell(f"not tried: {error}", False)
        cells[row] = {"text": cell.text, "good": cell.good}
        mark = "+" if cell.good else "-"
        print(f"{mark} {name}: {row}: {cell.text} ({time.monotonic() - started:.0f} s)", flush=True)
    return cells


def _version(name: str) -> str:
    packages = LIBRARIES[name].packages
    return packages[0].rpartition("==")[2] if packages else version(name)


if __name__ == "__main__":
    sys.exit(main())
