"""Run the outboxes and their consumer under concurrent faults, then check the invariants."""

from __future__ import annotations

import itertools
import math
import random
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Self

import psycopg
import redis

from outbox.embedded import PostgresServer, redis_servers
from outbox.postgres import schema as schemas
from tests.faults.soak import hangs, logs, products
from tests.faults.soak.network import Fault
from tests.faults.soak.processes import Deployment, Process, stop
from tests.faults.soak.run import ENVIRONMENT, FALSE_WARNINGS, MAX_RARE_FAULTS, FaultInjectionError
from tests.faults.soak.shards.handlers import TABLES
from tests.faults.soak.shards.shard import Outage, Shard
from tests.faults.soak.shards.verdict import Change, count_violations
from tests.faults.soak.topologies import Clustered
from tests.support.committing_service import DRIVERS
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually

#: Lane counts by outbox name. The last outbox joins after the faults have begun.
LANES = {None: 2, "eu": 3, "us": 1}
#: Tally keys.
ISOLATED, STALLED = "outages during which another outbox delivered", "outages that stalled another outbox"
DEAD_LETTERS, OPEN_GAPS, EXITS = "dead letters", "open gaps", "unexpected exits"
UNRECOVERED, IGNORED_SIGTERM = "hangs without recovery", "processes that ignored SIGTERM"
OUTBOX_DEAF = "outbox databases deaf"
#: New events that each healthy outbox must deliver before an outage ends.
_PROBE_EVENTS = 5
#: Longest wait for progress.
_STALL_SECONDS = 60.0
#: Each outbox has one outage of this fraction of the run.
_LONG_OUTAGE = 1 / 8


class ShardSoak:
    """The servers and processes of one run.

    Args:
        seed: Determines the order of each outbox's faults and of the shared ones, but not their timing.
        server: A key of `redis_servers()`.
        log: File for relay and consumer output.
        slow_hangs: Include the hangs that last until a timeout.

    Attributes:
        faults: Counts of the injected faults.
        facts: Other counts that show what the run covered.
    """

    def __init__(
        self, seed: int = 1, *, server: str = "valkey9", log: Path | None = None, slow_hangs: bool = True
    ) -> None:
        self._seed, self._slow_hangs = seed, slow_hangs
        self.faults: Counter[str] = Counter()
        self.facts: Counter[str] = Counter()
        self._counting, self._aborted = threading.Lock(), threading.Event()
        # One outbox is always healthy. The last one adds its permit when it joins.
        self._may_fail = threading.Semaphore(len(LANES) - 2)
        with ExitStack() as stack:
            self._servers = stack.enter_context(closing(Clustered(redis_servers()[server], random.Random(seed))))
            self._database = stack.enter_context(PostgresServer())
            schemas.upgrade(self._database.url, "consumer")
            # The harness's Redis client is unused, so pass a placeholder.
            harness = RelayHarness(self._database.url, self._servers.url, client=ExitStack())
            self.ledger: psycopg.Connection[Any] = stack.enter_context(harness).db
            self.ledger.execute(TABLES)
            self.ledger.execute(products.COPY)
            self._log = log or Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
            self._log.write_bytes(b"")
            start = partial(harness.start, log=self._log, **ENVIRONMENT)
            self._shards = [stack.enter_context(closing(Shard(*each, seed, start))) for each in LANES.items()]
            self._servers.streams = [stream for shard in self._shards for stream in shard.streams]
            command = ("consumer", "run", "tests.faults.soak.shards.handlers:ledger")
            self._proxy = stack.enter_context(Proxy(port_of(self._database.url)))
            url, drivers = through(self._proxy, self._database.url), itertools.cycle(("", *DRIVERS))

            def start_worker() -> Process:
                """Most workers use ``database=``, each on the next driver."""
                lanes = f"{TOPIC}={LANES[None]}"
                return start(*command, DATABASE_URL=url, OUTBOX_LANES=lanes, SOAK_DRIVER=next(drivers))

            self._workers = Deployment(start_worker, random.Random(seed))
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, seconds: float, max_pause_seconds: float = 6) -> None:
        """Inject faults for `seconds`, and each at least once. Then let the consumer catch up, and stop it.

        Args:
            max_pause_seconds: Longest pause between two faults, and longest ordinary outage before its probe.

        Raises:
            FaultInjectionError: A fault could not be injected, for example on an overloaded machine.
        """
        *early, _ = self._shards
        # The unnamed outbox retains events only for groups that exist.
        eventually(self._has_groups, 60, "the consumer has started", ignoring=(redis.RedisError,))
        for shard in early:
            shard.start()
        eventually(lambda: all(self._has_delivered(shard, 0) for shard in early), 60, "the first events are applied")
        self._begin, self._seconds, self._max_pause_seconds = time.monotonic(), seconds, max_pause_seconds
        with ThreadPoolExecutor(len(self._shards) + 1) as pool:
            injectors = [pool.submit(self._fail_shard, number) for number in range(len(self._shards))]
            injectors.append(pool.submit(self._fail_shared))
            try:
                for injector in injectors:
                    injector.result()
            except Exception as error:
                raise FaultInjectionError(repr(error)) from error
            finally:
                self._aborted.set()
        for shard in self._shards:
            shard.stop_producing()
        self._settle()
        self._stop_processes()

    def false_warnings(self) -> list[str]:
        return logs.false_warnings(self._log.read_text(errors="replace"), self.faults)

    def violations(self) -> dict[str, int]:
        """Return the number of violations of each invariant."""
        rows = self.ledger.execute("SELECT event_id::text, outbox, key, version FROM public.effects ORDER BY number")
        return count_violations(self._committed(), [Change(*row) for row in rows]) | {
            products.WRONG_ROWS: self._wrong_rows(),
            STALLED: self.facts[STALLED],
            DEAD_LETTERS: self._number("SELECT count(*) FROM public.dead_letters"),
            OPEN_GAPS: self._open_gaps(),
            **{name: self.facts[name] for name in (UNRECOVERED, EXITS, IGNORED_SIGTERM)},
            FALSE_WARNINGS: len(self.false_warnings()),
        }

    def _stop_processes(self) -> None:
        deployments = [self._workers, *(shard.relays for shard in self._shards)]
        for deployment in deployments:
            deployment.check_running()
            self.facts[EXITS] += len(deployment.unexpected_exits)
        if self._slow_hangs:  # SIGTERM must also work during a hang
            for peer in (self._servers, self._proxy, *(shard.proxy for shard in self._shards)):
                peer.deafen()
        self.facts[IGNORED_SIGTERM] = len(stop([process for each in deployments for process in each.processes]))

    # --- faults ---

    def _fail_shard(self, number: int) -> None:
        shard, rng = self._shards[number], random.Random(f"{self._seed} {number}")
        if shard.is_down:
            self._aborted.wait(self._seconds / 10)
            shard.start()
            self._may_fail.release()
        outages = shard.outages()
        if self._slow_hangs:
            outages[OUTBOX_DEAF] = partial(shard.deaf, partial(self._wait_for_delivery, shard))
        long_outage_at = self._seconds * (number + 1) / (len(self._shards) + 1)
        # Between them, the outboxes begin with every kind of outage.
        for name in self._schedule(rng, list(outages), first=list(outages)[number :: len(self._shards)]):
            if name == OUTBOX_DEAF and self.faults[name] >= len(self._shards) * MAX_RARE_FAULTS:
                continue
            with self._may_fail:
                seconds = rng.uniform(0, self._max_pause_seconds)
                if self._elapsed() >= long_outage_at:
                    seconds, long_outage_at = self._seconds * _LONG_OUTAGE, math.inf
                self._hold(shard, outages[name], seconds)
            self._count(self.faults, name)
            self._aborted.wait(rng.uniform(0, self._max_pause_seconds))  # outboxes are healthy most of the time

    def _hold(self, shard: Shard, outage: Outage, seconds: float) -> None:
        """Keep an outbox down for `seconds`, and then until the healthy outboxes have delivered new events."""
        shard.is_down = True
        with outage():
            self._aborted.wait(seconds)
            marks = {other: len(other.confirmed) for other in self._shards if other is not shard}

            def others_deliver() -> bool:
                delivered = [other for other, mark in marks.items() if self._has_delivered(other, mark)]
                return bool(delivered) and all(other.is_down or other in delivered for other in marks)

            self._count(self.facts, ISOLATED if self._happens(others_deliver) else STALLED)
        shard.is_down = False

    def _wait_for_delivery(self, *shards: Shard) -> None:
        """Wait until one of the outboxes has delivered new events."""
        marks = {shard: len(shard.confirmed) for shard in shards}
        if not self._happens(lambda: any(itertools.starmap(self._has_delivered, marks.items()))):
            self._count(self.facts, UNRECOVERED)

    def _happens(self, condition: Callable[[], bool]) -> bool:
        """Wait for a condition. The time limit restarts if a shared hang, which delays all outboxes, has ended."""
        while True:
            hangs_before = sum(self.faults[name] for name in hangs.SLOW)
            with suppress(AssertionError):
                return eventually(condition, _STALL_SECONDS, poll_seconds=0.2)
            if sum(self.faults[name] for name in hangs.SLOW) == hangs_before:
                return False

    def _fail_shared(self) -> None:
        """Fail the workers, their database and Redis."""
        rng, of_cluster = random.Random(self._seed), self._servers.own_faults()
        faults: dict[str, Fault] = {
            "workers killed": self._workers.kill_one,
            "Redis primaries killed": of_cluster["primaries killed, replicas take over"],
            "Redis primaries flushed": lambda: self._flush([rng.choice(self._servers.streams)]),
            "Redis clusters flushed": lambda: self._flush(self._servers.streams),
        }
        recovery = partial(self._wait_for_delivery, *self._shards)
        of_hangs = hangs.hang_faults(self._servers, lambda: self._database, self._proxy, recovery)
        faults |= {name: fault for name, fault in of_hangs.items() if self._slow_hangs or name not in hangs.SLOW}
        for name in self._schedule(rng, list(faults), first=list(faults)):
            if name in hangs.SLOW and self.faults[name] >= MAX_RARE_FAULTS:
                continue
            faults[name]()
            self._count(self.faults, name)
            self._aborted.wait(rng.uniform(0, self._max_pause_seconds))

    def _flush(self, streams: Sequence[str]) -> None:
        """Flush the primaries of the streams."""
        cluster = self._servers.cluster
        for number in {cluster.owner(stream) for stream in streams}:
            cluster.clients[number].flushall()

    def _schedule(self, rng: random.Random, names: list[str], first: list[str]) -> Iterator[str]:
        """Yield `first`, and then shuffled rounds of `names` until the time is up, each after a pause."""
        upcoming = list(first)
        required = len(upcoming)
        while not self._aborted.wait(rng.uniform(0, self._max_pause_seconds)):
            if required <= 0 and self._elapsed() >= self._seconds:
                return
            upcoming = upcoming or rng.sample(names, len(names))
            required -= 1
            yield upcoming.pop(0)

    def _elapsed(self) -> float:
        return time.monotonic() - self._begin

    def _count(self, counter: Counter[str], name: str) -> None:
        with self._counting:
            counter[name] += 1

    # --- observations ---

    def _has_groups(self) -> bool:
        return all(map(self._servers.cluster.shared_client.xinfo_groups, self._shards[0].streams))

    def _has_delivered(self, shard: Shard, mark: int) -> bool:
        """Return whether the first events that an outbox confirmed after `mark` earlier ones have been applied."""
        return self._applied(shard.confirmed[mark : mark + _PROBE_EVENTS]) == _PROBE_EVENTS

    def _settle(self) -> None:
        """Wait while the consumer makes progress. `violations` reports whatever remains."""
        ids = [change.event_id for change in self._committed()]
        with suppress(AssertionError):
            while (applied := self._applied(ids)) < len(ids):
                eventually(lambda: self._applied(ids) > applied, _STALL_SECONDS, poll_seconds=0.2)
            eventually(lambda: not self._open_gaps(), _STALL_SECONDS, poll_seconds=0.2)
            # Republished entries could still be applied twice.
            eventually(self._is_drained, _STALL_SECONDS, ignoring=(redis.RedisError,), poll_seconds=0.2)
            eventually(lambda: not self._wrong_rows(), _STALL_SECONDS, poll_seconds=0.5)
        self.facts["events"] = len(ids)
        for shard in self._shards:
            self.facts[f"events of outbox {shard.label}"] = len(shard.journal())
        self.facts["handler calls rolled back"] = self._number("SELECT max(number) - count(*) FROM public.effects")

    def _is_drained(self) -> bool:
        client = self._servers.cluster.shared_client
        return not any(
            group["pending"] or client.xrange(stream, b"(" + group["last-delivered-id"], count=1)
            for stream in self._servers.streams
            for group in client.xinfo_groups(stream)
        )

    def _committed(self) -> list[Change]:
        return [change for shard in self._shards for change in shard.journal()]

    def _applied(self, ids: list[str]) -> int:
        return self._number(
            "SELECT count(DISTINCT event_id) FROM public.effects WHERE event_id = ANY (%s::uuid[])", ids
        )

    def _wrong_rows(self) -> int:
        with ExitStack() as stack:
            sources = [stack.enter_context(shard.connect()) for shard in self._shards]
            return products.compare(self.ledger, *sources).total

    def _open_gaps(self) -> int:
        return self._number("SELECT count(*) FROM public.consumer_gaps WHERE state = 'pending'")

    def _number(self, query: str, *parameters: object) -> int:
        [(number,)] = self.ledger.execute(query, parameters).fetchall()
        return int(number)
