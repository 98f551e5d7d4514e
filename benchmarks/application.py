"""An application process that transfers money between the wallets that a consumer is crediting.

Each transfer locks two wallets in numeric order, so it cannot deadlock with a transaction that locks only one.
Transfers run one at a time: a long lock wait is a single sample and may fall above p99, so the maximum is reported too.
"""

from __future__ import annotations

import json
import random
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg

WALLETS = 200
_INTERVAL_SECONDS = 0.005
_UPDATE = "UPDATE wallet SET balance = balance + %s WHERE id = %s"


@contextmanager
def transferring(url: str, results: dict[str, Any]) -> Iterator[None]:
    """Run transfers during the block, then add their latencies and counts to `results`."""
    command = [sys.executable, "-m", __name__, url]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=Path(__file__).parents[1]
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()  # wait until it has connected
        yield
        results.update(json.loads(process.communicate()[0]))


def main(url: str) -> None:
    """Transfer until standard input closes, then print the results as JSON."""
    rng, deadlocks = random.Random(1), 0
    durations_ms: list[float] = []
    with psycopg.connect(url, autocommit=True) as db:
        print("ready", flush=True)
        while not select.select([sys.stdin], [], [], _INTERVAL_SECONDS)[0] or not durations_ms:
            first, second = sorted(rng.sample(range(WALLETS), 2))
            started = time.perf_counter()
            try:
                with db.transaction():
                    db.execute(_UPDATE, (-1, f"wallet-{first}"))
                    db.execute(_UPDATE, (1, f"wallet-{second}"))
            except psycopg.errors.DeadlockDetected:
                deadlocks += 1
            durations_ms.append(1000 * (time.perf_counter() - started))
    durations_ms.sort()
    count = len(durations_ms)
    latencies = {
        "p50_ms": durations_ms[count // 2],
        "p99_ms": durations_ms[count * 99 // 100],
        "max_ms": durations_ms[-1],
    }
    print(json.dumps(latencies | {"total_transfers": count, "total_deadlocks": deadlocks}))


if __name__ == "__main__":
    main(sys.argv[1])
