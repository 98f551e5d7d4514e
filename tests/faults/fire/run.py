"""The kill schedule and the invariants."""

from __future__ import annotations

import os
import random
import re
import signal
import subprocess
import sys
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psycopg

from outbox.transport import ListTransport
from tests.faults.fire.work import IDLE_QUEUE, QUEUE, TABLES, Journal, sender
from tests.faults.soak import logs
from tests.faults.soak.network import Fault
from tests.faults.soak.processes import stop
from tests.support.forkserver import ROOT, Child
from tests.support.waiting import eventually

PREFIX = "fire:"
#: Maximum time without progress while jobs remain.
_STALL_SECONDS = 60.0
#: Minimum and maximum interval between kills.
_KILL_INTERVAL_SECONDS = (0.05, 0.4)
_KILLS_PER_FLUSH, _KILLS_PER_HANG = 5, 20
#: The worker that uses ``database=``.
_JOINED = "worker1"
#: A run continues until it reaches these counts, so that a slow machine does not weaken it.
_MIN_KILLS, _MIN_JOBS_PER_PRODUCER = 10, 50
_COMMANDS: dict[str, tuple[int, tuple[str, ...]]] = {
    "worker": (4, ("consumer", "run", "tests.faults.fire.work:worker")),
    "scheduler": (4, ("consumer", "run", "tests.faults.fire.work:scheduler")),
    "relay": (2, ("outbox", "relay")),
}
#: The documented queue keys, without the prefix.
_DOCUMENTED = re.compile(
    r"queues|\{queue/(mail|idle)\}:(relay|ready:(high|normal|low)|processing|claims|delayed|batches|cancelled|completed|failed"
    r"|job:[0-9a-f-]{36})"
)
#: Keys whose number does not grow with the jobs: leases, status reports, checkpoints and backfill messages.
_METADATA = re.compile(
    r"\{:lease:\d+\}:relay|\{@consumers\}(:presence:\w+)?|\{queue/\w+\}:(checkpoints:\w+|backfill(:\w+)?)"
)


class KillRun:
    """Kills and restarts processes, then checks the invariants. Use as a context manager.

    Args:
        clients: One client per Redis server.
        folder: Directory for the producers' journals.
        flush: Also flush Redis repeatedly. All producers then use the outbox, because enqueued jobs would be lost.
        max_per_role: Maximum number of workers, of schedulers and of relays.
        log: File for process output.
        proxied: ``DATABASE_URL`` and ``REDIS_URL`` for workers and relays, if they connect through proxies.

    Attributes:
        tally: Statistics of the run.
        db: The connection that checks the invariants.
    """

    def __init__(
        self,
        database_url: str,
        redis_url: str,
        clients: Sequence[Any],
        folder: Path,
        *,
        flush: bool = False,
        seed: int = 1,
        max_per_role: int = 4,
        log: Path | None = None,
        proxied: Mapping[str, str] | None = None,
    ) -> None:
        self.tally: Counter[str] = Counter()
        self._database_url, self._clients, self._flush, self._random = database_url, clients, flush, random.Random(seed)
        self._violations: list[str] = []
        self._proxied, self._log_path = dict(proxied or {}), log or folder / "log"
        self._environment = os.environ | {
            "DATABASE_URL": database_url,
            "REDIS_URL": redis_url,
            "OUTBOX_KEY_PREFIX": PREFIX,
            "OUTBOX_CHECK_SECONDS": "0.2",
            "OUTBOX_BACKOFF_MAX_SECONDS": "0.2",
            "OUTBOX_BATCH_ROWS": "50",
            "OUTBOX_TRIM_SECONDS": "0.5",  # records acknowledgements between flushes, or each would repeat all jobs
            "CONSUMER_CLAIM_SECONDS": "1",
            "CONSUMER_CHECK_SECONDS": "0.2",
            "CONSUMER_BLOCK_SECONDS": "0.5",
            "CONSUMER_BACKOFF_MAX_SECONDS": "0.5",
            "CONSUMER_MAX_DELIVERIES": "1000",
        }
        self._stall_seconds = _STALL_SECONDS
        kinds = ("record",) * 4 if flush else ("record", "record", "enqueue", "enqueue")
        self._journals = {folder / f"producer{number}": kind for number, kind in enumerate(kinds)}
        self._producers = {
            path.name: ("tests.faults.fire.work", kind, str(path)) for path, kind in self._journals.items()
        }
        self._services = {
            f"{role}{number}": command
            for role, (count, command) in _COMMANDS.items()
            for number in range(min(count, max_per_role))
        }
        with ExitStack() as stack:
            self.db = stack.enter_context(psycopg.connect(database_url, autocommit=True))
            self.db.execute(TABLES)
            self._transport = ListTransport.from_url(redis_url, prefix=PREFIX)
            stack.callback(self._transport.close)
            self._log = stack.enter_context(self._log_path.open("ab"))
            self._log.truncate(0)
            self._processes: dict[str, Child] = {}
            stack.callback(lambda: [self._kill(name) for name in list(self._processes)])
            self._stack = stack.pop_all()

    def __enter__(self) -> KillRun:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(
        self, seconds: float, hangs: Sequence[tuple[str, Fault]] = (), before_sigterm: Fault = lambda: None
    ) -> Counter[str]:
        """Kill processes for at least `seconds`, wait for the queue to drain, and check the invariants.

        Args:
            hangs: Faults and their tally keys. Each is injected once, between kills, and extends the run.
            before_sigterm: A fault during which the processes must exit.

        Raises:
            AssertionError: Lists every violated invariant.
        """
        for name, command in self._services.items():
            self._start(name, command)
        eventually(
            lambda: {q.queue: q.group for q in self._transport.queues()} == {QUEUE: "worker", IDLE_QUEUE: "scheduler"}
        )
        commands = self._producers | self._services
        for name, command in self._producers.items():
            self._start(name, command)
        eventually(self._count_applied, message="the first job is applied")
        end, upcoming = time.monotonic() + seconds, self._random.sample(hangs, len(hangs))
        for kills, name in enumerate(self._kill_order(list(commands)), 1):
            time.sleep(self._random.uniform(*_KILL_INTERVAL_SECONDS))
            self._kill(name)
            self._start(name, commands[name])
            self.tally[f"{name[:-1]}s killed"] += 1
            if kills % 8 == 0:
                self._check_keys()
                self._sample_queues()
            if upcoming and kills % _KILLS_PER_HANG == 0:
                (hang, inject), began = upcoming.pop(), time.monotonic()
                self.tally[hang] += 1
                with self._violation():
                    inject()
                end += time.monotonic() - began
            if self._flush and kills % _KILLS_PER_FLUSH == 0:
                for client in self._primaries():
                    client.flushall()
                self.tally["flushes"] += 1
            elif time.monotonic() >= end and not upcoming and kills >= max(_MIN_KILLS, len(commands)):
                break
        eventually(self._has_enough_jobs)
        for name in self._producers:
            self._kill(name)
        self._check()
        for name in self._services:
            self._check_running(name)
        before_sigterm()
        self._violations += stop([self._processes.pop(name) for name in self._services])
        warnings = logs.false_warnings(self._log_path.read_text(errors="replace"), self.tally)
        self.tally["false warnings"] = len(warnings)
        self._violations += logs.describe(warnings)
        violations = self._take_violations()
        assert not violations, "\n".join(violations)
        return self.tally

    def wait_for_recovery(self) -> None:
        """Wait until every job accepted so far is applied, and a new one of each producer."""
        before = {path: path.read_text().count("\n+") for path in self._journals}
        eventually(lambda: all(path.read_text().count("\n+") > n for path, n in before.items()), poll_seconds=0.2)
        ids = [line[1:] for path in self._journals for line in path.read_text().splitlines() if line[0] == "+"]
        ((newest_batch,),) = self._rows("SELECT max(seq) FROM outbox_stream")

        def progress() -> tuple[int, int]:
            """Return the missing jobs, and the relay's position: after a flush, it first repeats applied jobs."""
            missing = self.db.execute("SELECT unnest(%s::uuid[]) EXCEPT SELECT id FROM effects", (ids,)).rowcount
            (marker,) = self._transport.markers([f"queue/{QUEUE}"]).values()
            return missing, min(getattr(marker, "seq", 0), newest_batch)

        with self._producers_suspended():  # on a slow machine, new jobs would starve those of low priority
            while (last := progress())[0]:
                time.sleep(0.5)  # a busy loop would starve the proxies, which are threads of this process
                message = f"the last {last[0]} accepted jobs are applied around a hang"
                eventually(lambda before=last: progress() != before, _STALL_SECONDS, message, poll_seconds=0.5)

    @contextmanager
    def _producers_suspended(self) -> Iterator[None]:
        with ExitStack() as stack:
            for name in self._producers:
                self._processes[name].send_signal(signal.SIGSTOP)
                stack.callback(self._processes[name].send_signal, signal.SIGCONT)
            yield

    def recheck(self) -> list[str]:
        """Return the current violations. Call after `run`, when no process can repair them."""
        self._stall_seconds = 0.2
        self._check()
        return self._take_violations()

    def _kill_order(self, names: list[str]) -> Iterator[str]:
        """Yield each name once in random order, then random names indefinitely."""
        yield from self._random.sample(names, len(names))
        while True:
            yield self._random.choice(names)

    def _has_enough_jobs(self) -> bool:
        return all(path.exists() and path.read_text().count("\n+") >= _MIN_JOBS_PER_PRODUCER for path in self._journals)

    def _take_violations(self) -> list[str]:
        violations, self._violations = self._violations, []
        return violations

    def _start(self, name: str, command: Sequence[str]) -> None:
        environment = self._environment | (self._proxied if name in self._services else {})
        self._processes[name] = Child(
            [sys.executable, "-m", *command],
            cwd=ROOT,
            env=environment | {"SOAK_DRIVER": "psycopg2" if name == _JOINED else ""},
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
            start_new_session=True,
        )

    def _kill(self, name: str) -> None:
        self._check_running(name)
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def _check_running(self, name: str) -> None:
        if (code := self._processes[name].poll()) is not None:
            self._violations.append(f"{name} exited unexpectedly with status {code}")

    def _check(self) -> None:
        accepted: set[uuid.UUID] = set()
        for path, kind in self._journals.items():
            send = sender(kind, self._database_url, lambda: self._transport)  # type: ignore[arg-type]
            found = set(Journal(path).recover(send))
            self.tally["recorded" if kind == "record" else "enqueued"] += len(found)
            accepted |= found
        self.tally["accepted"] = len(accepted)
        with self._violation():
            self._wait_until_applied(len(accepted))
        with self._violation():
            eventually(self._is_empty, self._stall_seconds, "the queue is empty")
        with self._violation():
            done = {row[0] for row in self._rows("SELECT event_id FROM processed_messages WHERE outcome = 'applied'")}
            assert done == accepted, (
                f"accepted but not applied: {_summarize(accepted - done)}; "
                f"applied but not accepted: {_summarize(done - accepted)}"
            )
        with self._violation():
            effects = Counter(row[0] for row in self._rows("SELECT id FROM effects"))
            wrong = {job_id: effects[job_id] for job_id in accepted | effects.keys() if effects[job_id] != 1}
            assert not wrong, f"missing or duplicate effects: {_summarize(wrong.items())}"
        with self._violation():
            early = self._rows("SELECT id, due, claimed, started FROM effects WHERE least(claimed, started) < due")
            assert not early, f"started early: {_summarize(early)}"
        with self._violation():
            left = self._rows(
                "SELECT 'dead', reason, error FROM dead_letters "
                "UNION ALL SELECT 'retrying', reason, error FROM message_failures"
            )
            assert not left, f"failed jobs: {_summarize(left)}"
        self._check_keys()
        with self._violation():
            # After a flush, a worker that is still starting has not registered its queue again.
            eventually(self._has_expected_keys, self._stall_seconds, ignoring=(AssertionError,), poll_seconds=0.1)
        ((delayed, observed, redelivered),) = self._rows(
            "SELECT count(due), count(claimed), count(*) FILTER (WHERE delivery_count > 1) FROM effects"
        )
        self.tally.update({"with a delay": delayed, "observed as running": observed, "redelivered": redelivered})
        late = self._rows(
            "SELECT delivery_count > 1, round(1000 * extract(epoch FROM max(started - due)))::int "
            "FROM effects WHERE due IS NOT NULL GROUP BY 1"
        )
        for later, max_ms in late:
            self.tally[f"maximum lateness in ms, {'redelivery' if later else 'first delivery'}"] = max_ms

    @contextmanager
    def _violation(self) -> Iterator[None]:
        try:
            yield
        except AssertionError as error:
            self._violations.append(str(error))

    def _primaries(self) -> list[Any]:
        return [client for client in self._clients if client.role()[0] == b"master"]

    def _rows(self, query: str) -> list[tuple[Any, ...]]:
        return self.db.execute(query).fetchall()  # type: ignore[arg-type]  # callers pass literals

    def _count_applied(self) -> int:
        return int(self._rows("SELECT count(*) FROM processed_messages WHERE outcome = 'applied'")[0][0])

    def _wait_until_applied(self, number: int) -> None:
        done, last = self._count_applied(), -1
        while last < done < number:  # progress restarts the timeout
            last = done
            message = f"the last {number - last} of {number} jobs are done"
            eventually(lambda before=last: self._count_applied() > before, self._stall_seconds, message)
            done = self._count_applied()

    def _is_empty(self) -> bool:
        for queue in self._transport.queues():
            counts = dict(queue.counts)
            if counts.get("ready") or counts.get("delayed") or counts.get("running") or queue.orphaned:
                return False
            state = self._transport.inspect(f"queue/{queue.queue}")
            if state.missing or state.length:
                return False
        return True

    def _check_keys(self) -> None:
        """Check the name and TTL of every key."""
        for client in self._primaries():
            keys = [key.decode() for key in client.scan_iter(count=1000)]
            names = [key.removeprefix(PREFIX) for key in keys]
            undocumented = [name for name in names if not (_DOCUMENTED.fullmatch(name) or _METADATA.fullmatch(name))]
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                pipeline.ttl(key)
            expiring = [key for key, ttl in zip(keys, pipeline.execute(), strict=True) if ttl >= 0]
            if undocumented or expiring:
                self._violations.append(
                    f"undocumented keys: {_summarize(undocumented)}; keys with a TTL: {_summarize(expiring)}"
                )
            self.tally["keys checked"] += len(keys)

    def _sample_queues(self) -> None:
        for queue in self._transport.queues():
            for name, number in {
                "maximum ready jobs": queue.counts["ready"],
                "maximum orphaned jobs": queue.orphaned,
                "maximum queue wait in ms": round(1000 * (queue.oldest_ready_seconds or 0)),
            }.items():
                self.tally[name] = max(self.tally[name], number)

    def _has_expected_keys(self) -> bool:
        """Return True, or raise an AssertionError that lists the differences."""
        base = f"{PREFIX}{{queue/{QUEUE}}}"
        kept = {
            job.id
            for status in ("completed", "waiting", "failed")
            for job in self._transport.jobs(QUEUE, status, 10_000)
        }
        expected = {f"{base}:job:{job_id}" for job_id in kept}
        expected |= {
            f"{PREFIX}queues",
            f"{base}:relay",
            f"{PREFIX}{{queue/{IDLE_QUEUE}}}:relay",
            f"{base}:completed",
            f"{base}:failed",
        }
        actual = {key.decode() for client in self._primaries() for key in client.scan_iter(count=1000)}
        expected |= {key for key in actual if _METADATA.fullmatch(key.removeprefix(PREFIX))}
        actual.add(f"{base}:failed")  # absent unless a job failed
        assert actual == expected, (
            f"leftover keys: {_summarize(actual - expected)}; missing keys: {_summarize(expected - actual)}"
        )
        return True


def _summarize(items: Any) -> str:
    listed = [str(each) for each in items]
    return f"{len(listed)} {listed[:5]}"
