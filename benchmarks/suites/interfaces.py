"""Time each command, dashboard page and Python call on a small and a large site.

The sites are measured one after the other, each on its own servers. A command or page is timed once, with cold caches
in the library and warm ones in PostgreSQL. A command's time includes the start of its interpreter. Requires Linux.
"""

from __future__ import annotations

import argparse
import os
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
import tracemalloc
import uuid
from collections.abc import Callable, Iterator
from contextlib import chdir
from typing import NamedTuple
from unittest.mock import patch

from werkzeug.test import Client

from benchmarks.harness.environments import ROOT, Unavailable
from benchmarks.harness.history import Site, Size, running_site
from benchmarks.harness.processes import peak_memory_bytes
from benchmarks.workload.history import mailer, remind
from consumer import first_time
from consumer.dashboard import wsgi_app
from consumer.jobs import cancel_job
from outbox import Event, jobs, record

SMALL = Size(events=1_000, topics=1)
_APPLICATION = "benchmarks.workload.history"
#: The sites have dead letters and parked events, which these commands report as problems.
_EXIT_CODES = {"outbox status --check": 1, "outbox doctor": 1, "consumer doctor {billing}": 1}
#: The commands and pages that have no row, with the reason. A test compares the lists with the product.
NOT_TIMED = {
    "other suites time it": (
        "outbox relay",
        "outbox record-rows",
        "consumer run",
        "consumer clone",
        "consumer resync",
    ),
    "it runs until it is stopped": ("outbox dev", "outbox dashboard", "outbox top"),
    "the sites lack what it acts on": (
        "outbox retire",
        "consumer adopt",
        "consumer forget",
        "consumer gaps dismiss",
        "consumer jobs requeue",
    ),
    "it reads no data": ("/static/<path:filename>",),
}
#: These run beside the workers. The later ones change the site.
COMMANDS = (
    "outbox migrate",
    "outbox roles",
    "outbox acl",
    "outbox asyncapi {application}",
    "outbox status",
    "outbox status --check",
    "outbox queues",
    "outbox trace {id}",
    "outbox trace --key {key}",
    "outbox trace --topic {topic}",
    "outbox trace --context correlationid={request}",
    "outbox doctor",
    "consumer migrate",
    "consumer roles",
    "consumer status",
    "consumer waiting billing",
    "consumer waiting billing --groups",
    "consumer doctor {billing}",
    "consumer reconcile {billing}",
    "consumer gaps list",
    "consumer dead list billing",
    "consumer dead list billing --groups",
    "consumer dead list billing --key {key}",
    "consumer dead list billing --context correlationid={request}",
    "consumer dead show billing {id}",
    "consumer dead export billing",
    "consumer jobs list mail",
    "consumer jobs list mail --counts",
    "consumer jobs list mail --type absent",
    "consumer jobs show mail {job}",
    "consumer pause billing",
    "consumer resume billing",
)
#: These run after the workers have stopped, so that only the command's own work is measured.
CHANGING_COMMANDS = (
    "outbox replay --key {key} --group billing --rate 0 --yes",
    "outbox replay --topic {topic} --group billing --rate 0 --yes",
    "consumer jobs cancel mailer {job}",
    "consumer jobs cancel mailer --queue mail --yes",
    "consumer dead requeue billing --id {id} --yes",
    "consumer retry billing --key {key} --yes",
    "consumer retry billing --all --yes",
    "consumer give-up billing --all --yes",
    "consumer dead discard billing --topic {topic} --yes",
    "consumer dead requeue billing --all --yes",
    "outbox new-epoch --yes",
    "outbox drop-group billing --force --yes",
)
PAGES = (
    "/",
    "/topics",
    "/workers",
    "/outages",
    "/doctor",
    "/consumers/",
    "/consumers/billing/",
    "/dead/",
    "/dead/billing/",
    "/dead/billing/?key={key}",
    "/dead/billing/?context=correlationid={request}",
    "/dead/billing/{number}",
    "/dead/billing/requeue",
    "/dead/billing/discard",
    "/dead/billing/retry",
    "/jobs/",
    "/jobs/mail/",
    "/jobs/mail/{job}",
    "/jobs/mail/{job}/cancel",
    "/jobs/mail/cancel",
    "/jobs/mail/cancel?id={job}",
    "/event?id={id}",
    "/event?key={key}",
    "/event?context=correlationid={request}",
)
#: A Python call is too short to be timed singly.
_REPETITIONS = 200


class Cost(NamedTuple):
    """`memory_bytes` is the peak resident memory of a command, or the peak of what a page or a call allocates."""

    seconds: float
    memory_bytes: int


def measure(size: Size) -> dict[str, Cost]:
    """Return the cost of each operation on a new site."""
    costs = {}
    with running_site(size) as site, patch.dict(os.environ, site.environment), chdir(ROOT):
        for name, cost in _operations(site):
            print(f"    {name}: {cost.seconds:.3f} s", file=sys.stderr, flush=True)
            costs[name] = cost
    return costs


def _operations(site: Site) -> Iterator[tuple[str, Cost]]:
    for page in PAGES:
        yield f"GET {page}", _get(site, page)
    for name, call in _calls(site).items():
        yield name, _repeat(call)
    for command in COMMANDS:
        yield command, _run(site, command)
    site.workers.close()
    for command in CHANGING_COMMANDS:
        yield command, _run(site, command)


def _run(site: Site, command: str) -> Cost:
    text = command.format(**site.names, application=_APPLICATION, billing=f"{_APPLICATION}:billing")
    arguments = [sys.executable, "-m", *shlex.split(text)]
    memory_bytes = 0
    with tempfile.TemporaryFile() as errors:
        started = time.perf_counter()
        with subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors) as process:
            while process.poll() is None:
                memory_bytes = max(memory_bytes, peak_memory_bytes(process.pid))
                time.sleep(0.01)
        seconds = time.perf_counter() - started
        if process.returncode not in (0, _EXIT_CODES.get(command)):
            errors.seek(0)
            raise Unavailable(f"{text} exited with {process.returncode}: {errors.read().decode()[-500:]}")
    return Cost(seconds, memory_bytes)


def _get(site: Site, page: str) -> Cost:
    """Request a page from two new dashboards, which have cached nothing: one for its time and one for its memory."""
    timed, traced = (
        Client(wsgi_app(secret_key=secrets.token_urlsafe(32), authorize=lambda _: "write:payloads")) for _ in range(2)
    )
    url = page.format(**site.names)
    started = time.perf_counter()
    response = timed.get(url, follow_redirects=True)
    seconds = time.perf_counter() - started
    if response.status_code != 200:
        raise Unavailable(f"{page} has the status {response.status}")
    return Cost(seconds, _peak_allocation(lambda: traced.get(url, follow_redirects=True)))


def _peak_allocation(call: Callable[[], object]) -> int:
    """Return the peak bytes that Python allocates during a call. Tracing slows the call, so it must not be timed."""
    tracemalloc.start()
    try:
        call()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return peak


def _calls(site: Site) -> dict[str, Callable[[], object]]:
    db = site.db
    redis_url = site.bench.valkey

    def rolled_back(call: Callable[[], object]) -> Callable[[], None]:
        def transaction() -> None:
            with db.transaction(force_rollback=True):
                call()

        return transaction

    return {
        "record": rolled_back(lambda: record(db, Event(topic="topic-0", type="order.placed", payload={}))),
        "task.enqueue": rolled_back(lambda: remind.enqueue(db, 1)),
        "first_time": rolled_back(lambda: first_time(db, "webhooks", uuid.uuid4())),
        "jobs.enqueue": lambda: jobs.enqueue(redis_url, remind.job(1)),
        "jobs.state": lambda: jobs.state(redis_url, "mail", uuid.UUID(site.names["job"])),
        "cancel_job": lambda: cancel_job(mailer, uuid.uuid4()),
    }


def _repeat(call: Callable[[], object]) -> Cost:
    call()  # imports modules and prepares statements
    started = time.perf_counter()
    for _ in range(_REPETITIONS):
        call()
    seconds = (time.perf_counter() - started) / _REPETITIONS
    return Cost(seconds, _peak_allocation(call))


def table(small: dict[str, Cost], large: dict[str, Cost]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield "| Operation | Small site | Large site | Ratio | Peak memory, small and large |"
    yield "|---|---|---|---|---|"
    for name, cost in large.items():
        base = small[name]
        label = name.replace(" --yes", "").replace("{", "<").replace("}", ">")
        memory = f"{_size(base.memory_bytes)} and {_size(cost.memory_bytes)}"
        ratio = cost.seconds / base.seconds
        yield f"| `{label}` | {_duration(base.seconds)} | {_duration(cost.seconds)} | {ratio:.1f} | {memory} |"


def _size(size_bytes: int) -> str:
    if size_bytes < 2**20:
        return f"{size_bytes / 2**10:.0f} KiB"
    return f"{size_bytes / 2**20:.0f} MiB"


def _duration(seconds: float) -> str:
    if seconds < 0.01:
        return f"{1000 * seconds:.2f} ms"
    if seconds < 0.5:
        return f"{1000 * seconds:.0f} ms"
    return f"{seconds:.1f} s"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.interfaces", description=__doc__)
    parser.add_argument("--events", type=int, default=1_000_000, help="of the large site (default: 1,000,000)")
    parser.add_argument("--topics", type=int, default=100, help="of the large site (default: 100)")
    options = parser.parse_args()
    small = measure(SMALL)
    large = measure(Size(options.events, options.topics))
    print("\n".join(table(small, large)))


if __name__ == "__main__":
    main()
