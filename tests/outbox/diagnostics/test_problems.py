"""The problems that `outbox status`, `outbox top` and the dashboard report."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import asdict, replace
from datetime import timedelta
from functools import partial
from typing import Any

import psycopg
import pytest
import redis
from psycopg.rows import dict_row
from typer.testing import Result

from consumer import Consumer, Order, Reject, RetryLater
from consumer.cli.application import app as consumer_cli
from consumer.dashboard import summary
from consumer.dashboard.sources import Sources
from consumer.ledger.operator.inspection import count_waiting_events, failure_summaries
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.pausing.limits import LIMITS_SECONDS
from outbox import Job, record
from outbox.cli.application import app as outbox_cli
from outbox.diagnostics.judge.problems import Thresholds, problems
from outbox.diagnostics.monitoring import detailed_overview, queues, status
from outbox.diagnostics.rates import take_snapshot
from outbox.doctor import Finding
from outbox.doctor.findings import dangerous
from outbox.embedded import ValkeyServer
from outbox.errors import TransportUnavailable
from outbox.operations.admin import drop_group
from outbox.relay import Relay
from outbox.settings import DashboardSettings
from outbox.transport.reports import REPORTS_KEY, SUMMARY_ROWS
from tests.outbox.diagnostics.stepping import step_until
from tests.support import cached_cli, loop_clock
from tests.support.dashboard import client, empty_trace, events_by_key, log_in
from tests.support.probing import refusing_port
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually

StartWorker = Callable[..., Worker]


def consumer_settings(harness: RelayHarness, **options: Any) -> ConsumerSettings:
    urls = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    return ConsumerSettings(**(urls | {"block_seconds": 0.01} | options))


@pytest.fixture
def start_worker(harness: RelayHarness) -> Iterator[StartWorker]:
    with ExitStack() as stack:

        def start(consumer: Consumer, **options: Any) -> Worker:
            worker = Worker(consumer, consumer_settings(harness, **options))
            stack.callback(worker.close)
            worker.run_once()
            return worker

        yield start


def wallet(error: Exception | None = None, **source: Any) -> Consumer:
    consumer = Consumer("wallet", **(source or {"topics": [TOPIC]}))
    register = consumer.job if consumer.has_queues else partial(consumer.on, order=Order.ANY)

    @register("credited")
    def credit(event: Any, session: Any) -> None:
        if error:
            raise error

    return consumer


def record_jobs(harness: RelayHarness, count: int, **options: Any) -> None:
    with psycopg.connect(harness.database_url) as connection:
        record(connection, *(Job(queue="mail", type="credited", payload={}, **options) for _ in range(count)))


def current(harness: RelayHarness, **thresholds: Any) -> list[Finding]:
    return problems(detailed_overview(harness.settings()), Thresholds(**thresholds))


def levels(findings: list[Finding]) -> dict[str, str]:
    return {finding.code: finding.level for finding in findings}


def run(harness: RelayHarness, *arguments: str, app: Any = outbox_cli, **environment: str) -> Result:
    urls = {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url, "OUTBOX_KEY_PREFIX": harness.prefix}
    return cached_cli.invoke(app, list(arguments), env=urls | environment)


@pytest.mark.long
@pytest.mark.parametrize(
    ("jobs", "own_database"),
    [
        (False, False),
        (True, True),
        pytest.param(True, False, marks=pytest.mark.extended),
        pytest.param(False, True, marks=pytest.mark.extended),
    ],
)
def test_failing_consumer_comes_first_everywhere(
    harness: RelayHarness, start_worker: StartWorker, request: pytest.FixtureRequest, jobs: bool, own_database: bool
) -> None:
    url = harness.database_url
    if own_database:
        url = request.getfixturevalue("consumer_database_url")
    record_jobs(harness, 12) if jobs else harness.write(12)
    drain(harness.relay())
    source = {"queues": ["mail"]} if jobs else {}
    worker = start_worker(wallet(ConnectionRefusedError("secret detail"), **source), database_url=url)
    expected = "ConnectionRefusedError in task credited: 12 jobs" if jobs else "ConnectionRefusedError: 12 events"
    step_until(lambda: any(expected in each.what for each in current(harness)), worker)

    checked, shown = run(harness, "status", "--check"), run(harness, "status")
    assert (checked.exit_code, shown.exit_code) == (1, 0)
    for result in (checked, shown, run(harness, "status", app=consumer_cli, DATABASE_URL=url)):
        assert result.stdout.startswith("FAIL  consumer-failing")
        assert expected in result.stdout.splitlines()[0]
    document = json.loads(run(harness, "status", "--json").stdout)
    assert document["problems"][0]["code"] == "consumer-failing"
    assert document["streams"][0]["groups"][0]["waiting"] == 12
    assert [queue.waiting for queue in queues(harness.settings())] == [12] * jobs
    settings = DashboardSettings(
        database_url=harness.database_url, redis_url=harness.redis_url, key_prefix=harness.prefix
    )
    browser = log_in(client(sources=replace(Sources.from_settings(settings, "public"), findings=list)))
    eventually(lambda: expected in browser.get("/").text)
    assert "no failures" not in browser.get("/").text
    assert b"secret" not in harness.redis.hget(harness.prefix + REPORTS_KEY, "wallet")


@pytest.mark.long
def test_occasional_failure_is_a_warning_until_it_persists(harness: RelayHarness, start_worker: StartWorker) -> None:
    harness.write(1)
    drain(harness.relay())
    start_worker(wallet(TimeoutError()))
    assert levels(current(harness)) == {"consumer-retrying": "warning"}
    assert run(harness, "status", "--check").exit_code == 0
    assert run(harness, "status", "--check", "--max-failing", "1").exit_code == 1
    harness.db.execute("UPDATE public.message_failures SET first_failed_at = now() - interval '2 min'")
    assert levels(current(harness)) == {"consumer-failing": "error"}
    harness.db.execute("UPDATE public.message_failures SET tries = 0, attempts = 0")
    assert current(harness) == [], "a requeued dead letter has not failed again yet"


@pytest.mark.long
def test_dead_letters_fail_the_check_at_any_age(harness: RelayHarness, start_worker: StartWorker) -> None:
    harness.write(12)
    drain(harness.relay())
    worker = start_worker(wallet(Reject("no")), dead_letter_limit=12)
    expected = {"dead-letters": "error", "consumer-paused": "error"}
    step_until(lambda: levels(current(harness)) == expected, worker)
    harness.db.execute("UPDATE public.dead_letters SET created_at = now() - interval '1 hour'")
    start_worker(wallet(), dead_letter_limit=12)
    (problem,) = current(harness)
    assert (problem.code, problem.level, "Reject" in problem.what) == ("dead-letters", "error", True)


@pytest.mark.long
def test_requeued_dead_letters_fail_the_check_until_a_worker_runs(
    harness: RelayHarness, start_worker: StartWorker
) -> None:
    harness.write(2)
    drain(harness.relay())
    worker = start_worker(wallet(Reject("no")))
    eventually(lambda: worker.run_once() is not None and harness.dead() == 2)
    worker.close()
    assert run(harness, "dead", "requeue", "wallet", "--all", "--yes", app=consumer_cli).exit_code == 0
    assert current(harness) == [], "the worker may be restarting"
    harness.db.execute("UPDATE public.message_failures SET next_attempt_at = now() - interval '2 min'")
    checked = run(harness, "status", "--check")
    assert checked.exit_code == 1
    assert checked.stdout.startswith("FAIL  consumer-absent: consumer wallet is not running: 2 waiting events")
    start_worker(wallet())
    assert current(harness) == []


@pytest.mark.long
def test_report_of_a_stopped_consumer_shows_its_overdue_events(
    harness: RelayHarness, start_worker: StartWorker, consumer_database_url: str
) -> None:
    harness.write(1)
    drain(harness.relay())
    worker = start_worker(wallet(RetryLater(600)), database_url=consumer_database_url)
    step_until(lambda: any(consumer.failures for consumer in status(harness.settings()).consumers), worker)
    worker.close()
    assert current(harness) == []
    written_at, text = harness.redis.hget(harness.prefix + REPORTS_KEY, "wallet").split(b" ", 1)
    harness.redis.hset(harness.prefix + REPORTS_KEY, "wallet", b"%d %s" % (int(written_at) - 900, text))
    assert levels(current(harness)) == {"consumer-absent": "error"}


@pytest.mark.long
def test_summaries_read_a_bounded_number_of_rows(harness: RelayHarness) -> None:
    harness.db.execute(
        "INSERT INTO public.message_failures (consumer, stream, stream_id, topic, fields, reason, tries, error_class) "
        "SELECT CASE WHEN i = 1 THEN 'small' ELSE 'large' END, 't', '1-0', 't', '{}', 'failed', 1, 'OSError' "
        "FROM generate_series(1, %s) i",
        (SUMMARY_ROWS + 100,),
    )
    summaries = failure_summaries(harness.db, "public") or {}
    assert {name: each.count for name, (each,) in summaries.items()} == {"large": SUMMARY_ROWS, "small": 1}
    assert count_waiting_events(harness.db, "public", 50) == {("t", "large"): 50, ("t", "small"): 1}
    assert any("at least 10,000" in each.what for each in current(harness))


@pytest.mark.long
def test_relay_is_counted_while_redis_is_unavailable(harness: RelayHarness) -> None:
    harness.write(1)
    drain(first := harness.relay())
    first.close()
    eventually(lambda: status(harness.settings()).relays == 0)
    settings = harness.settings(redis_url=f"redis://127.0.0.1:{refusing_port()}")
    relay = Relay(settings)
    with pytest.raises(TransportUnavailable) as raised:
        relay.run_once()
    relay._on_failure(raised.value)
    found = detailed_overview(settings)
    relay.close()
    assert (found.status.relays, levels(problems(found))) == (1, {"redis-unavailable": "error"})


@pytest.mark.long
def test_worker_reports_between_fetches_of_one_read(
    harness: RelayHarness, start_worker: StartWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0)  # one event per fetch
    consumer = Consumer("wallet", topics=[TOPIC])

    @consumer.on("credited", order=Order.ANY, raw=True)
    def credit(event: Any, connection: Any) -> None:
        connection.row_factory = dict_row
        raise TimeoutError

    harness.write(5)
    drain(harness.relay())
    worker = start_worker(consumer)
    loop_clock.advance(LIMITS_SECONDS)
    assert worker.run_once().total() == 1
    report = harness.redis.hget(harness.prefix + REPORTS_KEY, "wallet").partition(b" ")[2]
    assert [(each["cause"], each["count"]) for each in json.loads(report)["failures"]] == [("TimeoutError", 1)]


@pytest.mark.long
@pytest.mark.parametrize("own_database", [False, True])
def test_misspelt_topic_is_shown_with_a_suggestion(
    harness: RelayHarness, start_worker: StartWorker, request: pytest.FixtureRequest, own_database: bool
) -> None:
    url = harness.database_url
    if own_database:
        url = request.getfixturevalue("consumer_database_url")
    harness.write(1, topic="orders")
    relay = harness.relay()
    drain(relay)
    consumer = wallet(topics=["ordres"])
    start_worker(consumer, database_url=url)
    problem, unread = current(harness)
    assert unread.code == "topic-unread"
    assert (problem.code, problem.level, "orders?" in problem.do) == ("topic-unknown", "warning", True)
    assert "group wallet" in run(harness, "status").stdout
    assert run(harness, "status", "--check").exit_code == 0
    findings = {each.code: each for each in examine(consumer, consumer_settings(harness, database_url=url))}
    assert ("relay-missing" in findings, "orders?" in findings["topic-unknown"].do) == (False, True)
    harness.write(1, topic="ordres")
    assert "topic-unknown" not in levels(current(harness)), "its producer has started"


@pytest.mark.long
def test_consumers_of_another_outbox_are_omitted(
    harness: RelayHarness, start_worker: StartWorker, migrated_databases: Callable[..., str]
) -> None:
    harness.write(1)
    drain(harness.relay())
    start_worker(wallet())
    with RelayHarness(migrated_databases("outbox"), harness.redis_url, harness.prefix) as other:
        other.write(1, topic="other")
        drain(other.relay())
        assert (status(other.settings()).consumers, levels(current(other))) == ([], {"topic-unread": "warning"})


@pytest.mark.long
def test_reports_can_be_dropped_and_malformed_ones_are_ignored(harness: RelayHarness) -> None:
    report = json.dumps({"topics": ["retired"], "failures": [], "paused": None})
    values = {"retired": f"1 {report}", "a": "x", "b": "1 []", "c": '1 {"failures": [1]}', b"\xff": f"1 {report}"}
    harness.redis.hset(harness.prefix + REPORTS_KEY, mapping=values)
    assert [consumer.name for consumer in status(harness.settings()).consumers] == ["retired"]
    drop_group(harness.settings(), "retired")
    assert status(harness.settings()).consumers == []


@pytest.mark.long
def test_denied_report_is_logged_once_and_events_are_applied(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    server = own_valkey()
    with RelayHarness(database_url, server.url) as harness, redis.Redis.from_url(server.url) as admin:
        harness.write(2)
        drain(harness.relay())
        admin.execute_command("ACL", "SETUSER", "default", "resetkeys", f"~{{{TOPIC}*")
        worker = Worker(wallet(Reject("no")), consumer_settings(harness))
        step_until(lambda: status(harness.settings()).streams[0].groups[0].dead == 2, worker)
        worker.run_once()
        worker.close()
        assert [getattr(each, "action", "") for each in caplog.records].count("status_report_denied") == 1
        assert levels(current(harness)) == {"dead-letters": "error"}


@pytest.mark.long
@pytest.mark.parametrize(("jobs", "level"), [(9, "ok"), (10, "warning")])
def test_consumer_doctor_warns_of_failing_jobs_without_blocking_startup(
    harness: RelayHarness, start_worker: StartWorker, jobs: int, level: str
) -> None:
    record_jobs(harness, jobs)
    drain(harness.relay())
    consumer = wallet(ConnectionRefusedError(), queues=["mail"])
    worker = start_worker(consumer)
    waiting = f"{jobs} jobs awaiting retry, oldest"
    expected = f"ConnectionRefusedError in task credited: {waiting}"
    step_until(lambda: any(waiting in each.what for each in current(harness)), worker)
    (finding,) = (each for each in examine(consumer, consumer_settings(harness)) if each.code == "consumer-failing")
    assert (finding.level, expected in finding.what, dangerous(finding)) == (level, level == "warning", False)


@pytest.mark.long
def test_remedy_clears_the_unknown_topic_of_a_stopped_consumer(harness: RelayHarness) -> None:
    drain(harness.relay())
    worker = Worker(wallet(topics=["ordres"]), consumer_settings(harness))
    worker.run_once()
    worker.close()
    (problem,) = current(harness)
    assert re.search("outbox drop-group wallet.*consumer forget wallet", problem.do)
    assert run(harness, "drop-group", "wallet", "--yes").exit_code == 0
    harness.db.execute("UPDATE public.consumer_retention SET seen_at = seen_at - interval '2 hours'")
    assert run(harness, "forget", "wallet", "--yes", app=consumer_cli).exit_code == 0
    assert current(harness) == []


@pytest.mark.long
def test_overview_shows_no_redis_counts_while_redis_is_unavailable(harness: RelayHarness) -> None:
    harness.write(1)
    record_jobs(harness, 1)
    drain(harness.relay())
    stale = queues(harness.settings())
    unavailable = take_snapshot(harness.settings(redis_url=f"redis://127.0.0.1:{refusing_port()}"))
    sources = Sources(lambda _: unavailable, lambda: stale, list, empty_trace, events_by_key)
    page = log_in(client(sources=sources)).get("/").text
    assert 'data-label="In streams">?<' in page
    assert ("Job counts are unknown" in page, ">mail<" in page) == (True, False)


@pytest.mark.long
def test_overview_counts_jobs_as_outbox_queues_does(harness: RelayHarness, start_worker: StartWorker) -> None:
    record_jobs(harness, 2)
    drain(relay := harness.relay())
    worker = start_worker(wallet(Reject("no"), queues=["mail"]))
    step_until(lambda: queues(harness.settings())[0].dead == 2, worker)
    record_jobs(harness, 3)
    drain(relay)
    rows = [*summary.queues(take_snapshot(harness.settings()).found.status), *queues(harness.settings())]
    counts = [(each.consumer, each.whole, sum(each.ready.values()), each.waiting, each.dead) for each in rows]
    assert counts == [("wallet", True, 3, 0, 2)] * 2


@pytest.mark.long
def test_dead_letter_log_names_a_job_once(
    harness: RelayHarness, start_worker: StartWorker, caplog: pytest.LogCaptureFixture
) -> None:
    record_jobs(harness, 1)
    drain(harness.relay())
    worker = start_worker(wallet(Reject("no"), queues=["mail"]))
    step_until(lambda: "dead-letters" in levels(current(harness)), worker)
    (logged,) = (vars(each) for each in caplog.records if getattr(each, "action", "") == "dead_letter")
    assert f"credited {logged['event_id']} from queue/mail: " in logged["message"]


@pytest.mark.long
def test_status_with_a_delayed_job_has_only_json_types(harness: RelayHarness) -> None:
    """Callers serialize it with `json.dumps` and no `default`."""
    record_jobs(harness, 1, run_at=timedelta(hours=1))
    drain(harness.relay())
    found = json.loads(json.dumps(asdict(status(harness.settings()))))
    assert [(each["counts"]["delayed"], each["overdue_seconds"]) for each in found["queues"]] == [(1, 0)]
