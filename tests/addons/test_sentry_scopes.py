"""Sentry's report of a failure has its own call's user, tags and breadcrumbs, and none of another call's."""

import json
import sys
from dataclasses import dataclass
from types import SimpleNamespace

import psycopg
import pytest
import sentry_sdk

from outbox import Event, Job, record
from outbox.telemetry.sentry import new_error_scope
from tests.support.consumer_harness import site  # noqa: F401 - a fixture
from tests.support.django_project import DjangoProject
from tests.support.waiting import eventually

SENTRY = """
import json, logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.modules import ModulesIntegration

class FileTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            with open("reports", "ab", buffering=0) as file:
                file.write(json.dumps(event, default=str).encode() + b"\\n")

sentry_sdk.init(
    dsn="", transport=FileTransport(), spotlight=False, release="1", server_name="shop",
    auto_enabling_integrations=False, integrations=[LoggingIntegration(event_level=logging.ERROR)],
    # These parts of a report are costly, and do not come from its scope.
    data_collection={"stack_frame_variables": False, "frame_context_lines": 0},
    disabled_integrations=[ModulesIntegration()],
)
sentry_sdk.set_tag("service", "shop")

def work(name):
    sentry_sdk.set_user({"id": name})
    sentry_sdk.set_tag(name, "isolation")
    sentry_sdk.get_current_scope().set_tag(name + ".current", "current")
    logging.getLogger("shop").warning("call %s", name)

def fail(name):
    raise type(name, (Exception,), {})("failure of " + name)  # the worker logs one traceback per class
"""
#: Each call names itself after its handler and its event's key.
SHOP = """
import asyncio, os
from sqlalchemy import create_engine, event as events, text
from sqlalchemy.ext.asyncio import create_async_engine
from consumer import Consumer, Retry
from datetime import timedelta

url = os.environ["DATABASE_URL"].replace("://", "+psycopg://", 1)
engine = {engine}(url)
wallet = Consumer("ledger", topics=["accounts"], database=engine, retry=Retry(attempts=1))
tasks = Consumer("tasks", queues=["q"], database=engine, retry=Retry(attempts=1))

{define} call(name):
    work(name)
    {pause}
    fail(name)

@wallet.on("single")
{define} single(event, session):
    {wait}call("single_" + event.key)

@wallet.on_batch("batch")
{define} batch(events, session):
    {wait}call("batch_" + events[0].key)

@wallet.on("hook")
{define} hook(event, session):
    name = "hook_" + event.key
    work(name)
    {wait}session.execute(text("SELECT 1"))
    events.listen(getattr(session, "sync_session", session), "after_commit", lambda _: fail(name))

@wallet.on_dead
{define} dead(event, failure, session):
    {wait}call(f"dead_{{event.type}}_{{event.key}}")

@tasks.task
{define} task(key: str):
    {wait}call("task_" + key)

@tasks.job("direct", transaction=False)
{define} direct(job):
    {wait}call("direct_" + job.payload["key"])

@tasks.periodic(every=timedelta(seconds=1))
{define} tick(job):
    {wait}call("tick_" + job.id.hex)
"""
STYLES = {
    "sync": {"engine": "create_engine", "define": "def", "wait": "", "pause": "pass"},
    "async": {
        "engine": "create_async_engine",
        "define": "async def",
        "wait": "await ",
        "pause": "await asyncio.sleep(0.02)",
    },
}


def reports_by_call(folder):
    """Return the reports that quote a call's error."""
    file = folder / "reports"
    found = {}
    for line in file.read_text().split("\n")[:-1] if file.exists() else ():
        report = json.loads(line)
        for error in report.get("exception", {}).get("values", ())[-1:]:
            found.setdefault(error["value"].removeprefix("failure of "), []).append(report)
    return found


def assert_each_has_only_its_own_call(folder, names):
    eventually(lambda: names <= reports_by_call(folder).keys(), poll_seconds=0.2)
    traces = []
    for name, reports in reports_by_call(folder).items():
        traces.append(reports[0]["contexts"]["trace"]["trace_id"])
        for report in reports:
            assert report["user"] == {"id": name}
            assert report["tags"] == {"service": "shop", name: "isolation", f"{name}.current": "current"}
            lines = [each.get("message", "") for each in report["breadcrumbs"]["values"]]
            assert [line for line in lines if line.startswith("call ")] == [f"call {name}"]
            assert all(f"failure of {name}" in line for line in lines if "failure of" in line)
    assert len(set(traces)) == len(traces)


@pytest.mark.long
@pytest.mark.parametrize("concurrency", ["1", "4"])
@pytest.mark.parametrize("style", STYLES)
def test_every_kind_of_call(site, style, concurrency):  # noqa: F811 - the fixture
    site.tracebacks = 1000
    source = SHOP.format(**STYLES[style])
    site.hand_out(SENTRY + source)
    with psycopg.connect(site.database_url) as connection:
        for key in "ab":
            for kind in ("single", "batch", "hook"):
                record(connection, Event(topic="accounts", type=kind, key=key, payload={}))
            for kind in ("task", "direct"):
                record(connection, Job(queue="q", type=kind, payload={"key": key}))
    site.run("outbox", "relay")
    site.run("consumer", "run", "shop:wallet", "shop:tasks", "--concurrency", concurrency)
    eventually(lambda: sum(name.startswith("tick_") for name in reports_by_call(site.folder)) >= 2, poll_seconds=0.2)
    kinds = ("single", "batch", "hook", "dead_single", "dead_batch", "task", "direct")
    assert_each_has_only_its_own_call(site.folder, {f"{kind}_{key}" for kind in kinds for key in "ab"})


@pytest.mark.long
@pytest.mark.any_django
@pytest.mark.parametrize(("transaction", "concurrency"), [(True, 1), (False, 4)])
def test_tasks_of_django(tmp_path, database_url, redis_url, prefix, transaction, concurrency):
    tasks = "@task\ndef plain(name): work(name), fail(name)\n@task\nasync def awaited(name): work(name), fail(name)"
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        project.configure(f"TASKS['default']['OPTIONS'] = {{'TRANSACTION': {transaction}, 'RETRY': {{'attempts': 1}}}}")
        project.configure(SENTRY)
        project.module("work", "from site_settings import fail, work\n" + tasks)
        project.manage("migrate")
        project.shell("from shop.work import *\nfor n in 'ab': plain.enqueue(n), awaited.enqueue(n + '_async')")
        project.start("outbox_worker", f"--concurrency={concurrency}")
        assert_each_has_only_its_own_call(tmp_path, {"a", "b", "a_async", "b_async"})


def test_scope_is_restored_after_a_frozen_exception():
    @dataclass(frozen=True)
    class Declined(Exception):
        code: int

    before = sentry_sdk.get_isolation_scope(), sentry_sdk.get_current_scope()
    with pytest.raises(Declined), new_error_scope()():
        raise Declined(1)
    assert (sentry_sdk.get_isolation_scope(), sentry_sdk.get_current_scope()) == before


@pytest.mark.parametrize(
    "module", [None, SimpleNamespace(), SimpleNamespace(Scope=object)], ids=["absent", "importing", "v1"]
)
def test_nothing_happens_without_a_usable_sentry(monkeypatch, module):
    monkeypatch.setitem(sys.modules, "sentry_sdk", module)
    before = sentry_sdk.get_isolation_scope()
    with new_error_scope()():
        assert sentry_sdk.get_isolation_scope() is before
