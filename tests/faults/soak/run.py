"""Run writers, relays and consumers under random faults, then check the invariants."""

from __future__ import annotations

import itertools
import math
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import Self

import redis

from outbox.embedded import redis_servers
from tests.faults.soak import delays, hangs, logs, products
from tests.faults.soak.alarms import Alarms
from tests.faults.soak.database import Database
from tests.faults.soak.invariants import Invariants, committed_events, wait_until_processed
from tests.faults.soak.kept_copy import KeptCopy
from tests.faults.soak.network import Fault
from tests.faults.soak.processes import Deployment, Process, stop
from tests.faults.soak.recorder import StreamRecorder
from tests.faults.soak.restores import RecoveryError, Restores
from tests.faults.soak.scenarios import Scenarios
from tests.faults.soak.servers import Servers
from tests.faults.soak.topologies import Clustered, Sentinels, Single
from tests.faults.soak.writers import KEYS, Writers
from tests.support.committing_service import DRIVERS
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually

WRITERS = 6
#: Maximum occurrences of each rare fault.
MAX_RARE_FAULTS = 2
#: Tally keys: a fault, and the number of commits that it destroyed.
BEFORE_BARRIER, LOST_COMMITS = "PostgreSQL killed before a barrier", "commits lost before a barrier"
FALSE_ALARMS, FALSE_WARNINGS = "false alarms", "false warnings"
_BARRIER_ATTEMPTS = 10
#: Exit code of `consumer reconcile` if it found missing or extra events.
_DIFFERENCES = 3
#: Settings of every process. Short intervals let each fault take effect before the next one.
ENVIRONMENT = {
    "OUTBOX_BATCH_ROWS": "50",
    "OUTBOX_TRIM_SECONDS": "1",
    "OUTBOX_STREAM_KEEP_SECONDS": "1",
    "OUTBOX_REDIS_TIMEOUT_SECONDS": "2",
    "CONSUMER_REDIS_TIMEOUT_SECONDS": "2",
    "CONSUMER_CLAIM_SECONDS": "1",
    "CONSUMER_BATCH_SIZE": "100",
    "CONSUMER_BLOCK_SECONDS": "0.2",
    "CONSUMER_CHECK_SECONDS": "0.2",
    "CONSUMER_BACKOFF_MAX_SECONDS": "0.5",
    "CONSUMER_TAKEOVER_SECONDS": "3",
}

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
        concurrency: Handlers in flight per consumer process.
        joined: Consumers use ``database=``, and each new process takes the next of `DRIVERS`.
        with_copy: A consumer also keeps a copy of a recorded table, with the faults of `kept_copy`.

    Attributes:
        tally: Counts of faults and their consequences.
        ended: Set this to stop injecting faults.
        databases, consumers: Each consumer's database and processes by its name. "ledger" shares the outbox's database.
    """

    #: Also run the consumer "billing" on a separate server, which the faults in `restores` and `scenarios` need.
    separate_database = True
    consumer_processes = 2
    writers: Writers

    def __init__(
        self,
        seed: int = 1,
        kind: str = "single",
        *,
        server: str = "valkey9",
        postgres: str = "",
        pooled: bool = False,
        log: Path | None = None,
        concurrency: int = 1,
        joined: bool = False,
        with_copy: bool = False,
    ) -> None:
        self._concurrency, self._pooled = concurrency, pooled
        self._drivers = itertools.cycle(DRIVERS if joined else [""])
        self.tally: Counter[str] = Counter()
        self.ended = threading.Event()
        self.stall_seconds = 60.0
        self._random = random.Random(seed)
        self._lost_commits = 0
        self._injected: set[str] = set()
        self._failed_recoveries: list[str] = []
        with ExitStack() as stack:
            self.database = Database(self._random, KEYS, name=postgres, pooled=pooled)
            stack.callback(self.database.close)
            self.databases = {"ledger": self.database}
            if self.separate_database:
                self.databases["billing"] = Database(self._random, KEYS, name=postgres, pooled=pooled, separate=True)
                stack.callback(self.databases["billing"].close)
            self.kept_copy = KeptCopy(self) if with_copy else None
            self._keeper = self.kept_copy.consumer if self.kept_copy else None
            self._restores = Restores(self, self._random) if self.separate_database else None
            self._scenarios = Scenarios(self, self._restores, self._random) if self._restores else None
            self._log = log or Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
            self._log.touch()
            self._log_offset = self._log.stat().st_size  # earlier slices share the file
            self.alarms = Alarms(self, self._log)
            self.servers = KINDS[kind](redis_servers()[server], self._random)
            stack.callback(self.servers.close)
            self.recorder = StreamRecorder(self.servers)
            stack.callback(self.recorder.close)
            # The harness's Redis client is unused, so pass a placeholder.
            self.harness = stack.enter_context(RelayHarness(self.database.url, self.servers.url, client=ExitStack()))
            self.relays = Deployment(partial(self.start_relay, self.database.service_url), self._random)
            self.consumers = {
                name: Deployment(
                    partial(self.start_consumer, name, database.service_url), self._random, self.consumer_processes
                )
                for name, database in self.databases.items()
            }
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # --- processes ---

    @property
    def deployments(self) -> list[Deployment]:
        return [self.relays, *self.consumers.values()]

    def start_relay(self, database_url: str, log: Path | None = None) -> Process:
        return self._start(self._relay_command(), database_url, log)

    def start_consumer(self, name: str, database_url: str, log: Path | None = None, attribute: str = "") -> Process:
        """Start a consumer process. `attribute` names its object in `handlers`, if that differs from `name`."""
        environment = {"SOAK_CONSUMER": name, "CONSUMER_CONCURRENCY": str(self._concurrency)}
        environment |= {"SOAK_DRIVER": next(self._drivers), "SOAK_POOLED": "1" * self._pooled}
        return self._start(self._consumer_command(attribute or name), database_url, log, **environment)

    def command(self, *command: str, consumer: str = "ledger", success: int = 0) -> str:
        """Run an operator's command on a consumer's database and return its output. Raises CalledProcessError."""
        url, outbox_url = self.databases[consumer].server.url, self.database.server.url
        with tempfile.NamedTemporaryFile("r") as output:
            code = self._start(command, url, Path(output.name), OUTBOX_DATABASE_URL=outbox_url).wait(60)
            if code != success:
                raise subprocess.CalledProcessError(code, (*command, output.read()))
            return output.read()

    def _repair(self, name: str) -> None:
        target = f"tests.faults.soak.handlers:{name}"
        self.command("consumer", "reconcile", target, "--repair", consumer=name, success=_DIFFERENCES)

    def _relay_command(self) -> Sequence[str]:
        return "outbox", "relay"

    def _consumer_command(self, name: str) -> Sequence[str]:
        return "consumer", "run", f"tests.faults.soak.handlers:{name}"

    def _start(self, command: Sequence[str], database_url: str, log: Path | None, **environment: str) -> Process:
        lanes = ",".join(f"{topic}={self.servers.lanes}" for topic in (TOPIC, products.TOPIC))
        environment |= {"DATABASE_URL": database_url, "OUTBOX_LANES": lanes, "SOAK_COPY": self._keeper or ""}
        return self.harness.start(*command, log=log or self._log, **(ENVIRONMENT | environment))

    # --- faults ---

    def faults(self) -> dict[str, Fault]:
        """Return the process, PostgreSQL and Redis faults by their tally key."""
        of_servers = self.servers.faults(self.recorder, self.groups)
        return {
            "relays killed": self.relays.kill_one,
            "relays paused": self.relays.pause_one,
            "relays redeployed": self.relays.redeploy,
            "consumers killed": lambda: self._on_consumers(Deployment.kill_one),
            "consumers paused": lambda: self._on_consumers(Deployment.pause_one),
            "consumers redeployed": lambda: self._on_consumers(Deployment.redeploy),
            **self.database.faults(),
            BEFORE_BARRIER: self._kill_before_barrier,
            **self.database.rare_faults(),
            **({"consumer database killed": self.databases["billing"].kill} if self.separate_database else {}),
            **(self._restores.faults() if self._restores else {}),
            **self._scenario_faults(),
            **(self.kept_copy.faults() if self.kept_copy else {}),
            **of_servers,
            **hangs.hang_faults(
                self.servers, lambda: self.database.server, self.database.service_proxy, self._wait_for_recovery
            ),
            "entries deleted unread": lambda: self._unread(of_servers["external deletions"]),
            "streams deleted unread": lambda: self._unread(of_servers["streams deleted with their markers"]),
        }

    def _scenario_faults(self) -> dict[str, Fault]:
        return self._scenarios.faults() if self._scenarios else {}

    def _wait_for_recovery(self) -> None:
        """Wait until every consumer has processed all earlier events and some new ones."""
        self.writers.wait_for_commits()
        with self.database.connect() as connection:
            events = committed_events(connection)
        try:
            for name, database in self.databases.items():
                wait_until_processed(name, database, events, self.stall_seconds)
        except AssertionError as error:
            raise RecoveryError(str(error)) from None

    def _on_consumers(self, fault: Callable[[Deployment], None]) -> None:
        for consumers in self.consumers.values():
            fault(consumers)

    def _kill_before_barrier(self) -> None:
        """Repeat until a commit is lost: any synchronous commit just before the kill saves the whole group."""

        consumers = self.consumers["ledger"]
        for _ in range(_BARRIER_ATTEMPTS):
            consumers.send_signal(SIGSTOP)
            self.writers.allow_more()
            time.sleep(0.7)  # builds a backlog; an event that arrives alone needs no barrier
            if lost := self.database.kill_before_barrier(partial(consumers.send_signal, SIGCONT)):
                self._lost_commits += lost
                return

    def _unread(self, fault: Fault) -> None:
        """Inject a fault while the consumers are suspended."""
        for consumers in self.consumers.values():
            consumers.send_signal(SIGSTOP)
        time.sleep(0.5)
        fault()
        for consumers in self.consumers.values():
            consumers.send_signal(SIGCONT)

    # --- the run ---

    def run(
        self, seconds: float, max_pause_seconds: float = 1, writer_threads: int = WRITERS, quota: float = math.inf
    ) -> Counter[str]:
        """Inject faults under load for `seconds`, and each at least once. Check the invariants and return the tally.

        Args:
            max_pause_seconds: Longest pause between two faults.
            quota: Maximum transactions per fault.

        Raises:
            AssertionError: Lists all violated invariants.
            FaultInjectionError: A fault could not be injected, for example on an overloaded machine.
        """
        # Entries that the other groups have acknowledged may be trimmed before a new group exists.
        eventually(self._groups_exist, 60, "the groups of every stream", ignoring=(redis.RedisError,))
        self.writers = Writers(self.database.url, writer_threads, quota, with_products=bool(self.kept_copy))
        try:
            # A relay retains events only for groups that it has seen.
            eventually(self._groups_are_known, 60, "relays know the groups of every stream")
            self._inject_faults(seconds, max_pause_seconds)
        except RecoveryError as error:
            self._failed_recoveries.append(str(error))
        finally:
            self.writers.stop()
        self._check()
        return self.tally

    def _all_have_servers(self) -> bool:
        """Return whether every stream has a primary. Faults have no target during a failover."""
        return all(map(self.servers.node, self.streams))

    @property
    def groups(self) -> list[str]:
        return [*self.consumers, self.recorder.group]

    @property
    def streams(self) -> dict[str, list[str]]:
        """The groups of each stream, including the recorded table's streams."""
        streams = dict.fromkeys(self.servers.streams, self.groups)
        if self._keeper:
            streams |= {stream.replace(TOPIC, products.TOPIC): [self._keeper] for stream in self.servers.streams}
        return streams

    def streams_of(self, consumer: str) -> list[str]:
        return [stream for stream, groups in self.streams.items() if consumer in groups]

    def _groups_exist(self) -> bool:
        for stream, groups in self.streams.items():
            with self.servers.client(stream) as client:
                if len(client.xinfo_groups(stream)) < len(groups):
                    return False
        return True

    def _groups_are_known(self) -> bool:
        with self.database.connect() as db:
            query = "SELECT count(*) FROM public.outbox_group WHERE name = ANY (%s)"
            return db.execute(query, (self.groups,)).fetchone() == (sum(map(len, self.streams.values())),)

    def _inject_faults(self, seconds: float, max_pause_seconds: float) -> None:
        faults, rare = self.faults(), {*self.database.rare_faults(), *self._scenario_faults(), *hangs.SLOW}
        begin, names = time.monotonic(), list(faults)
        while names:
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
                    self.writers.wait_for_commits()
                    self._injected.add(name)
                    faults[name]()
                except RecoveryError as error:
                    raise RecoveryError(f"{name}: {error}") from error
                except Exception as error:
                    raise FaultInjectionError(f"{name}: {error!r}") from error
                self.tally[name] += 1
                self._print_progress(
                    f"{time.monotonic() - begin:4.0f} of {seconds:.0f} s, {sum(self.tally.values())} faults, "
                    f"{len(self.writers.committed)} events, {self.recorder.duplicates} republished entries; now: {name}"
                )
                time.sleep(self._random.uniform(0.1, 1) * max_pause_seconds)

    def _print_progress(self, line: str) -> None:
        if sys.stderr.isatty():
            print(f"\r\033[K{line}", end="", file=sys.stderr, flush=True)
        elif sum(self.tally.values()) % 20 == 1:
            print(line, file=sys.stderr, flush=True)

    def _further_violations(self) -> list[str]:
        """Check a subclass's own invariants, after the system has settled."""
        return []

    def _check(self) -> None:
        """Wait for the system to settle, then assert every invariant."""
        # The copy is checked first, because a repair of the projections republishes events.
        of_copy = self.kept_copy.final_violations() if self.kept_copy else []
        found = Invariants(
            self.databases,
            self.streams,
            self._keeper,
            self.servers,
            self.recorder,
            self.writers,
            self.stall_seconds,
            self._repair,
        )
        self.tally.update(found.facts)
        self.tally.update(self._restores.facts if self._restores else {})
        self.tally.update(self._scenarios.facts if self._scenarios else {})
        self.tally.update(self.kept_copy.facts if self.kept_copy else {})
        self.tally[LOST_COMMITS] = self._lost_commits
        violations = self._failed_recoveries + of_copy + found.violations + self._further_violations()
        for deployment in self.deployments:
            deployment.check_running()
            violations += deployment.unexpected_exits
        self.alarms.check()
        self.tally[FALSE_ALARMS] = len(self.alarms.false)
        if self.alarms.false:
            violations.append(
                f"{len(self.alarms.false)} false alarms, such as:\n  " + "\n  ".join(self.alarms.false[:5])
            )
        if hangs.POSTGRES_DEAF in self._injected:  # SIGTERM must also work during a hang
            self.database.service_proxy.deafen()
            self.servers.deafen()
        violations += stop([process for deployment in self.deployments for process in deployment.processes])
        output = self._log.read_bytes()[self._log_offset :].decode(errors="replace")
        self.tally.update(delays.tally(output))
        warnings = logs.false_warnings(output, self._injected, found.reusing)
        self.tally[FALSE_WARNINGS] = len(warnings)
        violations += logs.describe(warnings)
        assert not violations, "\n".join(violations)
