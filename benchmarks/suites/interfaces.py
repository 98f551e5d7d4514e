"""Time each command, dashboard page, dashboard action and Python call on a small and a large site.

The sites are measured one after the other, each on its own servers. A command or page is timed once, with cold caches
in the library and warm ones in PostgreSQL. A command's time includes the start of its interpreter. Requires Linux.

Each size is built twice, because the bulk commands and the dashboard's actions use up the same rows.
"""

from __future__ import annotations

import argparse
import json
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
from contextlib import chdir, contextmanager
from typing import IO, NamedTuple
from unittest.mock import patch
from urllib.parse import urlsplit

from werkzeug.test import Client

from benchmarks.harness.dashboard import running_dashboard
from benchmarks.harness.environments import ROOT, Unavailable, running
from benchmarks.harness.history import Site, Size, running_site
from benchmarks.harness.measure import value
from benchmarks.harness.processes import peak_memory_bytes, process_tree
from benchmarks.workload import repairs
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
_TOP = "outbox top"
_DASHBOARD = "outbox dashboard"
_DEV = "outbox dev {billing} --no-reload"
#: Without --force, the site's delayed events would prevent it.
_RETIRE = "outbox retire --force --json"
#: Each of these has a function of its own, which checks its result.
SPECIAL_COMMANDS = (_TOP, _DASHBOARD, _DEV, _RETIRE)
SESSION_ACTIONS = ("/login", "/logout")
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
_START_TIMEOUT_SECONDS = 120.0


class Cost(NamedTuple):
    """`memory_bytes` is the peak resident memory of a command or an action, or the peak allocation of the others."""

    seconds: float
    memory_bytes: int


def measure(size: Size) -> dict[str, Cost]:
    """Return the cost of each operation on new sites of this size."""
    costs = {}
    for operations in (_operations, _further_operations):
        with running_site(size) as site, patch.dict(os.environ, site.environment), chdir(ROOT):
            for name, cost in operations(site):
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


def _further_operations(site: Site) -> Iterator[tuple[str, Cost]]:
    yield _TOP, _top(site)
    yield from _dashboard_session(site)
    yield f"POST {repairs.RUN_NOW.text}", _post(site, repairs.RUN_NOW)
    site.names["dead_job"] = str(site.add_dead_job())
    site.workers.close()
    site.relay.close()
    yield _DEV, _dev(site)
    site.start_relay()
    for action in repairs.ACTIONS:
        yield f"POST {action.text}", _post(site, action)
    for command in repairs.COMMANDS:
        with _verified(site, command):
            cost = _run(site, command.text)
        yield command.text, cost
    site.relay.close()
    yield _RETIRE, _retire(site)


@contextmanager
def _verified(site: Site, repair: repairs.Repair) -> Iterator[None]:
    """Prepare a repair, and raise `Unavailable` unless the block has work to do and does all of it."""
    if repair.setup:
        site.db.execute(repair.setup)
        site.db.execute("VACUUM ANALYZE message_failures")  # some setups rewrite every row
    [(before,)] = site.db.execute(repair.remaining, site.names)
    if before <= 0:
        raise Unavailable(f"{repair.text} has nothing to do")
    yield
    [(after,)] = site.db.execute(repair.remaining, site.names)
    if after:
        raise Unavailable(f"{repair.text} left {after} of {before} items")


def _post(site: Site, action: repairs.Repair) -> Cost:
    """Submit an action to a new dashboard, and confirm it again whenever it reaches its time limit."""
    url = action.text.format(**site.names)
    path = urlsplit(url).path
    page = action.page or url
    seconds = 0.0
    with _verified(site, action), running_dashboard(site.environment) as dashboard:
        dashboard.log_in()
        while True:
            submission = dashboard.submit(page, path)
            seconds += submission.seconds
            page = submission.location
            if urlsplit(page).path != path:
                return Cost(seconds, peak_memory_bytes(dashboard.pid))


def _dashboard_session(site: Site) -> Iterator[tuple[str, Cost]]:
    """Time a dashboard until it has served its login page, and then a login and a logout."""
    login, logout = SESSION_ACTIONS
    started = time.perf_counter()
    with running_dashboard(site.environment) as dashboard:
        yield _DASHBOARD, Cost(time.perf_counter() - started, peak_memory_bytes(dashboard.pid))
        submission = dashboard.log_in()
        yield f"POST {login}", Cost(submission.seconds, peak_memory_bytes(dashboard.pid))
        if not dashboard.is_logged_in():
            raise Unavailable("the login began no session")
        submission = dashboard.submit("/", logout)
        yield f"POST {logout}", Cost(submission.seconds, peak_memory_bytes(dashboard.pid))
        if dashboard.is_logged_in():
            raise Unavailable("the logout did not end the session")


def _dev(site: Site) -> Cost:
    """Time the command until its own relay and worker have applied an event. The site's must have stopped."""
    event = Event(topic="topic-0", type="order.placed", payload={})
    with site.db.transaction():
        record(site.db, event)
    applied = "SELECT count(*) FROM processed_messages WHERE consumer = 'billing' AND event_id = %s"
    environment = site.environment | {"CONSUMER_DEAD_LETTER_LIMIT": "0"}  # the site's dead letters are all recent
    started = time.perf_counter()
    with running(f"{sys.executable} -m {_fill(site, _DEV)}", environment) as pid:
        while not value(site.db, applied, (event.id,)):
            if time.perf_counter() - started > _START_TIMEOUT_SECONDS:
                raise Unavailable("outbox dev applied no event")
            time.sleep(0.01)
        seconds = time.perf_counter() - started
        return Cost(seconds, sum(map(peak_memory_bytes, process_tree(pid))))


def _top(site: Site) -> Cost:
    """Without a terminal, the command prints one snapshot and exits."""
    cost, output = _run_with_output(site, _TOP)
    if "billing" not in output or "topic-" not in output:
        raise Unavailable(f"outbox top did not show the site: {output[-500:]}")
    return cost


def _retire(site: Site) -> Cost:
    cost, output = _run_with_output(site, _RETIRE)
    topics = {topic for (topic,) in site.db.execute("SELECT DISTINCT topic FROM outbox")}
    if missing := topics - set(json.loads(output)["topics"]):
        raise Unavailable(f"outbox retire omitted {len(missing)} of {len(topics)} topics")
    return cost


def _fill(site: Site, command: str) -> str:
    return command.format(**site.names, application=_APPLICATION, billing=f"{_APPLICATION}:billing")


def _run_with_output(site: Site, command: str) -> tuple[Cost, str]:
    with tempfile.TemporaryFile() as output:
        cost = _run(site, command, output)
        output.seek(0)
        return cost, output.read().decode()


def _run(site: Site, command: str, output: IO[bytes] | int = subprocess.DEVNULL) -> Cost:
    text = _fill(site, command)
    arguments = [sys.executable, "-m", *shlex.split(text)]
    memory_bytes = 0
    with tempfile.TemporaryFile() as errors:
        started = time.perf_counter()
        with subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=output, stderr=errors) as process:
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
