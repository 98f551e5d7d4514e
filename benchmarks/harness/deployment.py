"""Run and inspect one outbox library in the failure scenarios of `benchmarks.suites.behavior`."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import redis
from psycopg import sql

from benchmarks.harness.environments import ROOT, Library, running
from benchmarks.harness.measure import value
from benchmarks.workload.wallet import AMOUNT
from outbox.embedded import ValkeyServer
from tests.support.proxy import Proxy, through

_TIMEOUT_SECONDS = 15.0
#: Time allowed for late or duplicate effects to appear.
SETTLE_SECONDS = 1.5
_HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Outcome:
    """A scenario's outcome, and whether it is the desired one."""

    text: str
    good: bool


class Deployment:
    """One library, set up on a dedicated database and Redis server."""

    def __init__(self, library: Library, postgres: str, valkey: ValkeyServer, settings: Mapping[str, str]) -> None:
        self.library, self.valkey = library, valkey
        self.db = psycopg.connect(postgres, autocommit=True)
        self.redis = redis.Redis.from_url(valkey.url)
        self.environment = library.environment(postgres, valkey.url, **settings)
        library.call(self.environment, "setup")

    def record(self, count: int = 1, *options: str) -> None:
        """Record events. Raises `Unavailable` if the library rejects them."""
        self.library.call(self.environment, "record", str(count), *options)

    @contextmanager
    def uncommitted_event(self, *options: str) -> Iterator[None]:
        """Record an event, and commit at the end of the block."""
        command = ["python3", "-m", self.library.module, "record", "1", "--hold", *options]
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
        """Run the library's relay, optionally through a Redis proxy, and yield its process ID."""
        with self._running("relay", proxy) as pid:
            yield pid

    @contextmanager
    def consumer(self, proxy: Proxy | None = None, **settings: str) -> Iterator[int]:
        with self._running("consume", proxy, **settings) as pid:
            yield pid

    def _running(self, command: str, proxy: Proxy | None, **settings: str) -> Any:
        url = through(proxy, self.valkey.url) if proxy else self.valkey.url
        environment = {**self.environment, "REDIS_URL": url, **settings}
        return running(f"python3 -m {self.library.module} {command}", environment)

    def applied(self, *numbers: int) -> list[int]:
        """Return the number of events applied to each of these wallets."""
        found: dict[str, int] = dict(self.db.execute("SELECT id, balance / %s FROM wallet", (AMOUNT,)).fetchall())
        return [int(found[f"wallet-{number}"]) for number in numbers]

    def outcome(self, *numbers: int, seconds: float | None = None) -> Outcome:
        """Wait up to `seconds` for one event per wallet, then report losses and duplicates."""
        wait_until(lambda: all(self.applied(*numbers)), seconds)
        time.sleep(SETTLE_SECONDS)
        times = self.applied(*numbers)
        lost, twice = times.count(0), sum(number > 1 for number in times)
        if not lost and not twice:
            return Outcome("applied once", True)
        if lost and twice:
            return Outcome(f"{lost} of {len(times)} lost, {twice} applied twice", False)
        share = (
            "" if len(times) == 1 else "all " if len(times) in (lost, twice) else f"{lost or twice} of {len(times)} "
        )
        return Outcome(f"{share}{'lost' if lost else 'applied twice'}", False)

    def streams(self) -> Iterator[str]:
        for key in self.redis.scan_iter(_type="stream"):
            yield key.decode()

    def entries(self) -> int:
        """Count the entries in all streams."""
        return sum(self.redis.xlen(stream) for stream in self.streams())

    def pending(self) -> int:
        """Count delivered but unacknowledged entries."""
        return sum(group["pending"] for stream in self.streams() for group in self.redis.xinfo_groups(stream))

    def age_pending(self) -> None:
        """Set the idle time of all pending entries to one hour."""
        for stream in self.streams():
            for group in self.redis.xinfo_groups(stream):
                entries: Any = self.redis.xpending_range(stream, group["name"], "-", "+", 1000)
                for entry in entries:
                    self.redis.xclaim(
                        stream, group["name"], entry["consumer"], 0, [entry["message_id"]], idle=_HOUR_MS, justid=True
                    )

    def simulate_idle_hour(self) -> None:
        """Age the pending entries and delete all keys that have a TTL."""
        self.age_pending()
        for key in self.redis.scan_iter():
            if self.redis.ttl(key) >= 0:
                self.redis.delete(key)

    def tables_containing(self, text: str) -> set[str]:
        """Return the tables in which a row contains `text`."""
        names = self.db.execute("SELECT relid::regclass::text FROM pg_stat_user_tables WHERE schemaname = 'public'")
        query = "SELECT count(*) FROM {} AS each WHERE each::text LIKE ANY (%s)"
        patterns = [f"%{text}%", f"%{text.encode().hex()}%"]
        return {
            name for (name,) in names.fetchall() if value(self.db, sql.SQL(query).format(sql.SQL(name)), (patterns,))
        }


def wait_until(condition: Callable[[], object], seconds: float | None = None) -> bool:
    """Poll `condition` and return whether it became true before the timeout."""
    deadline = time.monotonic() + (_TIMEOUT_SECONDS if seconds is None else seconds)
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True
