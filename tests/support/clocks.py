"""Simulate the passing of time: shift a process's wall clock, or move the servers' timestamps into the past."""

from __future__ import annotations

import shutil
import subprocess
from typing import Any

import psycopg

from pytest_outbox import missing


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
