"""Run writers, relays and consumers under random faults, then check the invariants."""

from __future__ import annotations

import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import Self

import redis

from outbox.embedded import redis_servers
from tests.faults.soak.database import Database
from tests.faults.soak.invariants import Invariants
from tests.faults.soak.network import Fault
from tests.faults.soak.recorder import StreamRecorder
from tests.faults.soak.servers import Servers
from tests.faults.soak.topologies import Clustered, Sentinels, Single
from tests.faults.soak.writers import KEYS, Writers
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually

WRITERS = 6
#: Maximum occurrences of each rare fault.
MAX_RARE_FAULTS = 2
#: Tally keys: a fault, and the number of commits that it destroyed.
BEFORE_BARRIER, LOST_COMMITS = "PostgreSQL killed before a barrier", "commits lost before a barrier"
_BARRIER_ATTEMPTS = 10

KINDS: dict[str, type[Servers]] = {"single": Single, "sentinel": Sentinels, "cluster": Clustered}


class FaultInjectionError(Exception):
    """A fault could not be injected, so the run is inconclusive."""


class Soak:
    """The servers and processes of one soak test.

    Args:
        seed: Determines the order of faults, but not their timing.
        kind: A key of `KINDS`.
        server: A key of `redis_servers()`.
        postgres: A key of `postgres_servers()`, or a directory of binaries. Default: the newest.
        pooled: Connect through PgBouncer in transaction mode.
        log: File for relay and consumer output.

    Attributes:
        tally: Counts of faults and their consequences.
        ended: Set this to stop injecting faults.
    """

    def __init__(
        self,
        seed: int = 1,
        kind: str = "single",
        *,
        server: str = "valkey9",
        postgres: str = "",
        pooled: bool = False,
        log: Path | None = None,
    ) -> None:
        self.tally: Counter[str] = Counter()
        self.ended = threading.Event()
        self.stall_seconds = 60.0
        self._random, self._log = random.Random(seed), log
        self._lost_commits = 0
        self._died: list[str] = []
        with ExitStack() as stack:
            self.database = Database(self._random, KEYS, name=postgres, pooled=pooled)
            stack.callback(self.database.close)
            self.servers = KINDS[kind](redis_servers()[server], self._random)
            stack.callback(self.servers.close)
            self.recorder = StreamRecorder(self.servers)
            stack.callback(self.recorder.close)
            # The harness's Redis client is unused, so pass a placeholder.
            self.harness = stack.enter_context(RelayHarness(self.database.url, self.servers.url, client=ExitStack()))
            self.relays = [self._relay() for _ in range(2)]
            self.consumers = [self._consumer() for _ in range(2)]
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # --- processes ---

    def _start(self, *command: str, **environment: str) -> subprocess.Popen[bytes]:
        return self.harness.start(
            *command,
            log=self._log,
            OUTBOX_LANES=f"{TOPIC}={self.servers.lanes}",
            OUTBOX_BATCH_ROWS="50",
            OUTBOX_TRIM_SECONDS="1",
            OUTBOX_STREAM_KEEP_SECONDS="1",
            OUTBOX_REDIS_TIMEOUT_SECONDS="2",
            CONSUMER_REDIS_TIMEOUT_SECONDS="2",
            CONSUMER_CLAIM_SECONDS="1",
            CONSUMER_BATCH_SIZE="100",
            CONSUMER_BLOCK_SECONDS="0.2",
            CONSUMER_CHECK_SECONDS="0.2",
            CONSUMER_BACKOFF_MAX_SECONDS="0.5",
            **environment,
        )

    def _relay(self) -> subprocess.Popen[bytes]:
        return self._start("outbox", "relay")

    def _consumer(self) -> subprocess.Popen[bytes]:
        return self._start("consumer", "run", "tests.faults.soak.handlers:ledger")

    # --- faults ---

    def faults(self) -> dict[str, Fault]:
        """Return the process, PostgreSQL and Redis faults by their tally key."""
        of_servers = self.servers.faults(self.recorder)
        return {
            "relays killed": lambda: self._killed(self.relays, self._relay),
            "consumers killed": lambda: self._killed(self.consumers, self._consumer),
            "relays paused": lambda: self._paused(self.relays),
            "consumers paused": lambda: self._paused(self.consumers),
            **self.database.faults(),
            BEFORE_BARRIER: self._kill_before_barrier,
            **self.database.rare_faults(),
            **of_servers,
            "entries deleted unread": lambda: self._unread(of_servers["external deletions"]),
            "streams deleted unread": lambda: self._unread(of_servers["streams deleted with their markers"]),
        }

    def _killed(self, processes: list[subprocess.Popen[bytes]], another: Callable[[], subprocess.Popen[bytes]]) -> None:
        process = processes.pop(0)
        self._check_alive(process)
        process.kill()
        process.wait()
        processes.append(another())

    def _check_alive(self, process: subprocess.Popen[bytes]) -> None:
        if process.poll() is not None:
            self._died.append(f"{process.args!r} exited unexpectedly with status {process.returncode}")

    def _paused(self, processes: list[subprocess.Popen[bytes]]) -> None:
        victim = self._random.choice(processes)
        victim.send_signal(SIGSTOP)
        time.sleep(self._random.uniform(0.2, 2.5))
        victim.send_signal(SIGCONT)

    def _kill_before_barrier(self) -> None:
        """Repeat until a commit is lost: any synchronous commit just before the kill saves the whole group."""

        def signal_consumers(number: int) -> None:
            for process in self.consumers:
                process.send_signal(number)

        for _ in range(_BARRIER_ATTEMPTS):
            signal_consumers(SIGSTOP)
            time.sleep(0.7)  # builds a backlog; an event that arrives alone needs no barrier
            if lost := self.database.kill_before_barrier(lambda: signal_consumers(SIGCONT)):
                self._lost_commits += lost
                return

    def _unread(self, fault: Fault) -> None:
        """Inject a fault while the consumers are suspended."""
        for process in self.consumers:
            process.send_signal(SIGSTOP)
        time.sleep(0.5)
        fault()
        for process in self.consumers:
            process.send_signal(SIGCONT)

    # --- the run ---

    def run(self, seconds: float, max_pause_seconds: float = 1, writer_threads: int = WRITERS) -> Counter[str]:
        """Inject faults under load for `seconds`, and each at least once. Check the invariants and return the tally.

        Args:
            max_pause_seconds: Longest pause between two faults.

        Raises:
            AssertionError: Lists all violated invariants.
            FaultInjectionError: A fault could not be injected, for example on an overloaded machine.
        """
        # Entries that the other groups have acknowledged may be trimmed before a new group exists.
        eventually(self._groups_exist, 60, "the groups of every stream", ignoring=(redis.RedisError,))
        writers = Writers(self.database.url, writer_threads)
        try:
            # A relay retains events only for groups that it has seen.
            eventually(self._groups_are_known, 60, "relays know the groups of every stream")
            self._inject_faults(writers, seconds, max_pause_seconds)
        finally:
            writers.stop()
        self.check(writers)
        return self.tally

    def _all_have_servers(self) -> bool:
        """Return whether every stream has a primary. Faults have no target during a failover."""
        return all(map(self.servers.node, self.servers.streams))

    def _groups_exist(self) -> bool:
        for stream in self.servers.streams:
            with self.servers.client(stream) as client:
                if len(client.xinfo_groups(stream)) < 2:
                    return False
        return True

    def _groups_are_known(self) -> bool:
        with self.database.connect() as db:
            return db.execute("SELECT count(*) FROM public.outbox_group").fetchone() == (2 * len(self.servers.streams),)

    def _inject_faults(self, writers: Writers, seconds: float, max_pause_seconds: float) -> None:
        faults, rare = self.faults(), self.database.rare_faults()
        begin, names = time.monotonic(), list(faults)
        while time.monotonic() < begin + seconds:
            self._random.shuffle(names)
            for name in names:
                enough = time.monotonic() >= begin + seconds and all(self.tally[name] for name in names)
                if enough or self.ended.is_set():
                    return
                if name in rare and self.tally[name] >= MAX_RARE_FAULTS:
                    continue
                try:
                    eventually(
                        self._all_have_servers, 60, "every stream has a server", ignoring=(redis.RedisError, ValueError)
                    )
                    faults[name]()
                except Exception as error:
                    raise FaultInjectionError(f"{name}: {error!r}") from error
                self.tally[name] += 1
                self._print_progress(
                    f"{time.monotonic() - begin:4.0f} of {seconds:.0f} s, {sum(self.tally.values())} faults, "
                    f"{len(writers.committed)} events, {self.recorder.duplicates} republished entries; now: {name}"
                )
                time.sleep(self._random.uniform(0.1, 1) * max_pause_seconds)

    def _print_progress(self, line: str) -> None:
        if sys.stderr.isatty():
            print(f"\r\033[K{line}", end="", file=sys.stderr, flush=True)
        elif sum(self.tally.values()) % 20 == 1:
            print(line, file=sys.stderr, flush=True)

    def check(self, writers: Writers) -> None:
        """Wait for the system to settle, then assert every invariant."""
        found = Invariants(self.database, self.servers, self.recorder, writers, self.stall_seconds)
        self.tally.update(found.facts)
        self.tally[LOST_COMMITS] = self._lost_commits
        for process in (*self.relays, *self.consumers):
            self._check_alive(process)
        violations = found.violations + self._died
        assert not violations, "\n".join(violations)
