"""``consumer run --relay``, and the signals that stop each form of the command, as real processes."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from functools import partial

import psutil
import psycopg
import pytest

from outbox import Event, record
from tests.support.children import command_line
from tests.support.forkserver import Child
from tests.support.probing import health, http_request, reserved_port
from tests.support.terminal import environment
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

APPLICATION = """
import pathlib, time
from sqlalchemy import text
from consumer import Consumer

shop = Consumer("shop", topics=["orders"])

@shop.on("placed")
def placed(event, session):
    session.execute(text("INSERT INTO applied VALUES (:id)"), {"id": event.id})

@shop.on("slow")
def slow(event, session):
    pathlib.Path("running").touch()
    while not pathlib.Path("finish").exists():
        time.sleep(0.02)
    placed(event, session)
"""


class WorkerWithRelay(ExitStack):
    popen = staticmethod(partial(Child, fork_commands=True))

    def __init__(self, folder, database_url, redis_url, prefix):
        super().__init__()
        self.folder, self.ids = folder, []
        self._variables = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
        self.db = self.enter_context(psycopg.connect(database_url, autocommit=True))
        self.db.execute("CREATE TABLE applied (id uuid)")
        (folder / "shop.py").write_text(APPLICATION)

    def start(self, *options, **variables):
        return self.spawn("consumer", "run", "shop:shop", "--relay", *options, **variables)

    def spawn(self, *command, **variables):
        with (self.folder / "log").open("a") as log:
            process = self.popen(
                [sys.executable, "-m", *command], cwd=self.folder,
                env=environment() | self._variables | {name: str(value) for name, value in variables.items()},
                stdout=log, stderr=log,
            )  # fmt: skip
        self.callback(kill, process)
        return process

    @property
    def log(self):
        return (self.folder / "log").read_text()

    def record(self, count=1, type="placed"):
        for _ in range(count):
            with self.db.transaction():
                record(self.db, event := Event(topic="orders", type=type, payload={}))
            self.ids.append(event.id)

    def has_applied_each_once(self):
        return sorted(row[0] for row in self.db.execute("SELECT id FROM applied")) == sorted(self.ids)


def descendants(process):
    return psutil.Process(process.pid).children(recursive=True)


def kill(process):
    if process.poll() is None:
        for each in (process, *descendants(process)):
            with suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()


def relay_of(process):
    (relay,) = (each for each in descendants(process) if "relay" in command_line(each))
    return relay


def have_ended(processes):
    with suppress(psutil.NoSuchProcess):
        return all(not each.is_running() or each.status() == psutil.STATUS_ZOMBIE for each in processes)


@pytest.fixture
def site(tmp_path, database_url, redis_url, prefix):
    with WorkerWithRelay(tmp_path, database_url, redis_url, prefix) as site:
        yield site


def test_second_copy_continues_when_the_first_is_killed(site):
    first = site.start(CONSUMER_CLAIM_SECONDS=3)
    site.record()
    eventually(site.has_applied_each_once)
    second = site.start("--processes=2", CONSUMER_CLAIM_SECONDS=3)
    eventually(lambda: site.log.count("action=relay_started") == 2)
    site.record(100)
    kill(first)
    site.record(100)
    eventually(site.has_applied_each_once)
    children = descendants(second)
    second.kill()  # only the parent
    eventually(lambda: have_ended(children))
    assert site.has_applied_each_once()


@pytest.mark.parametrize(("drain_seconds", "code"), [(100, 0), (0.1, 75)])
def test_sigterm_drains_the_consumers_and_then_stops_the_relay(site, drain_seconds, code):
    if not code:
        site.popen = subprocess.Popen  # one case starts new interpreters, as in production
    process = site.start("--log-format=json", CONSUMER_DRAIN_SECONDS=drain_seconds)
    site.record(type="slow")
    eventually((site.folder / "running").exists)
    process.terminate()
    if not code:
        (site.folder / "finish").touch()
    assert process.wait(60) == code
    assert site.has_applied_each_once() == (not code)
    assert json.loads(site.log.splitlines()[-1])["action"] == "relay_stopped"


@pytest.mark.parametrize(
    ("options", "variables", "as_json"),
    [
        ([], {"OUTBOX_LOG_FORMAT": "json"}, {"relay_started"}),
        ([], {"CONSUMER_LOG_FORMAT": "json"}, {"relay_started", "consumer_started"}),
        ([], {"CONSUMER_LOG_FORMAT": "json", "OUTBOX_LOG_FORMAT": "text"}, {"consumer_started"}),
        (["--log-format=text"], {"CONSUMER_LOG_FORMAT": "json", "OUTBOX_LOG_FORMAT": "json"}, set()),
    ],
    ids=["relay", "consumer", "both", "option"],
)
def test_log_format_of_each_child(site, options, variables, as_json):
    site.start(*options, **variables)
    actions = {"relay_started", "consumer_started"}
    eventually(lambda: all(action in site.log for action in actions))
    assert {action for action in actions if f'"action": "{action}"' in site.log} == as_json


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"OUTBOX_BATCH_ROWS": 0}, "error: OUTBOX_BATCH_ROWS"),
        ({"OUTBOX_SCHEMA": "absent"}, "outbox migrate"),
    ],
)
def test_fatal_error_of_the_relay_ends_the_command(site, variables, message):
    assert site.start(**variables).wait(60) == 1
    assert message in site.log
    assert "`outbox relay` exited with code 1" in site.log


def test_one_port_for_both_is_refused(site, port):
    assert site.start(OUTBOX_HTTP_PORT=port, CONSUMER_HTTP_PORT=port).wait(60) == 1
    assert "are the same port" in site.log


@pytest.mark.parametrize("options", [[], ["--processes=2", "--reload"]], ids=["plain", "supervised"])
def test_health_covers_the_relay(site, port, options):
    relay_port = site.enter_context(reserved_port())
    process = site.start(*options, CONSUMER_HTTP_PORT=port, OUTBOX_HTTP_PORT=relay_port, CONSUMER_STANDSTILL_SECONDS=5)
    eventually(lambda: health(port, "/readyz")[0] == 200, ignoring=(OSError,))
    eventually(lambda: b"outbox_relay_standing_by" in http_request(relay_port, "/metrics")[1], ignoring=(OSError,))
    relay_of(process).send_signal(signal.SIGSTOP)
    eventually(lambda: health(port)[1]["relay"]["status"] == "stands still", poll_seconds=0.25)
    assert health(port)[0] == 503


def test_reload_restarts_only_the_consumers(site):
    process = site.start(f"--reload-dir={site.folder}")
    site.record()
    eventually(site.has_applied_each_once)
    relay = relay_of(process)
    (site.folder / "shop.py").write_text(APPLICATION + "\n")
    eventually(lambda: site.log.count("action=consumer_started") == 2)
    site.record()
    eventually(site.has_applied_each_once)
    assert relay_of(process) == relay
    process.terminate()
    assert process.wait(60) == 0


COMMANDS = pytest.mark.parametrize(
    "options",
    [
        [],
        ["--processes=2"],
        pytest.param(["--relay"], marks=pytest.mark.extended),
        ["--relay", "--reload", "--processes=2"],
    ],
    ids=lambda options: " ".join(options) or "plain",
)


def start_draining(site, port, options, number):
    """Start the command, signal it while a handler runs, and return it once the worker has begun to stop."""
    if "--relay" not in options:
        site.spawn("outbox", "relay")
    process = site.spawn("consumer", "run", "shop:shop", *options, CONSUMER_DRAIN_SECONDS=100, CONSUMER_HTTP_PORT=port)
    site.record(type="slow")
    eventually((site.folder / "running").exists)
    eventually(lambda: health(port, "/readyz")[0] == 200, ignoring=(OSError,))
    process.send_signal(number)
    eventually(lambda: health(port, "/readyz")[0] == 503)
    return process


@COMMANDS
def test_repeated_sigterm_and_one_sigint_do_not_end_the_drain(site, port, options):
    process = start_draining(site, port, options, signal.SIGTERM)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGTERM):
        for each in (process, *descendants(process)):  # as a platform does that signals every process
            with suppress(psutil.NoSuchProcess):
                each.send_signal(number)
        assert health(port, "/readyz")[0] == 503
    (site.folder / "finish").touch()
    assert process.wait(60) == 0
    assert site.has_applied_each_once()


@COMMANDS
def test_second_sigint_ends_every_process(site, port, options):
    process = start_draining(site, port, options, signal.SIGINT)
    children = descendants(process)
    process.send_signal(signal.SIGINT)
    assert process.wait(60) != 0
    eventually(lambda: have_ended(children))
    assert not site.has_applied_each_once()
