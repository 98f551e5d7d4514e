"""Simulate the passing of time: move a worker's clock forward, or the servers' timestamps into the past."""

from __future__ import annotations

import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

import psycopg

from consumer.worker import Worker, maintenance, outboxes, renewal
from consumer.worker.fetching import fetcher, reclaim, retries
from outbox import scheduler
from pytest_outbox import missing

#: The modules that set or compare a worker's due times.
_SCHEDULING = scheduler, fetcher, maintenance, outboxes, reclaim, renewal, retries


@contextmanager
def clock_ahead(seconds: float, thread_name: str) -> Iterator[None]:
    """Move the clock of the timers forward, for the threads of that name."""
    previous = vars(scheduler)["clock"]

    class Clock:
        @staticmethod
        def monotonic() -> float:
            return float(previous.monotonic() + (seconds if threading.current_thread().name == thread_name else 0))

    with ExitStack() as stack:
        for module in _SCHEDULING:
            stack.enter_context(mock.patch.object(module, "clock", Clock))
        yield


def advance_clock(worker: Worker, seconds: float) -> None:
    """Let time pass for the later `run_once` calls of one worker.

    Other workers and relays keep their time. So do this worker's renewal threads, which are delayed by `seconds`.
    """
    run_once = worker.run_once

    def run_later() -> Any:
        with clock_ahead(seconds, threading.current_thread().name):
            return run_once()

    worker.run_once = run_later  # type: ignore[method-assign]  # only this instance moves


def skewed_clock(offset: str) -> dict[str, str]:
    """Return environment variables that shift the wall clock by `offset`, but not the monotonic clock."""
    program = shutil.which("faketime") or missing("no faketime (apt-get install faketime)")
    shown = subprocess.run(
        [program, "-m", "--exclude-monotonic", "-f", offset, "env"], capture_output=True, text=True, check=True
    ).stdout
    found = dict(line.split("=", 1) for line in shown.splitlines() if line.startswith(("LD_PRELOAD=", "FAKETIME")))
    del found["FAKETIME_SHARED"]
    return found


def age_redis(client: Any, seconds: int) -> None:
    """Age every pending delivery, job claim, delayed job and consumer checkpoint."""
    milliseconds = 1000 * seconds
    for key in client.scan_iter(count=1000, _type="stream"):
        for group in client.xinfo_groups(key):
            for entry in client.xpending_range(key, group["name"], "-", "+", 1000):
                idle = entry["time_since_delivered"] + milliseconds
                client.xclaim(key, group["name"], entry["consumer"], 0, [entry["message_id"]], idle=idle, justid=True)
    for key in client.keys("*}:claims") + client.keys("*}:delayed"):
        for job, _ in client.zrange(key, 0, -1, withscores=True):
            client.zincrby(key, -milliseconds, job)
    for key in client.keys("*}:checkpoints:*"):
        for writer, value in client.hgetall(key).items():
            if writer not in (b"verified", b"changed"):
                seq, joined, seen = map(int, value.split(b":"))
                client.hset(key, writer, f"{seq}:{joined - milliseconds}:{max(0, seen - milliseconds)}")


def age_consumer_tables(connection: psycopg.Connection[Any], seconds: int) -> None:
    """Age the record of a refusal."""
    connection.execute(
        "UPDATE public.consumer_positions SET refused_since = refused_since - %(past)s * interval '1 second', "
        "refused_until = refused_until - %(past)s * interval '1 second' WHERE refused_since IS NOT NULL",
        {"past": seconds},
    )
