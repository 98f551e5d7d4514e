"""The status, the doctors and the metrics show kept copies. `test_problem_cases` has their problems."""

import json
import logging
from dataclasses import replace

import pytest

from consumer.cli import app as consumer_app
from consumer.extension import stored_consumers
from consumer.operations.doctor import examine
from outbox.cli import app as outbox_app
from outbox.cli.status_text import copy_lines
from outbox.diagnostics.judge.copies import copy_problems
from outbox.metrics.gauges import Gauges, _relay_gauges
from outbox.transport.copies import Progress
from outbox.transport.reports import _parse
from tests.outbox.diagnostics.sites import NAME, NOW, PAUSED_AT, TOPIC, kept_copy, overview, report, reporting
from tests.support import cached_cli
from tests.support.copies import Services, copying

COMPARED = "last compared 2027-01-15 08:00:00 UTC, wrong rows:"
LINES = {
    "new": (kept_copy(is_filled=False, last=None), "not filled"),
    "filling": (
        kept_copy(is_filled=False, last=None, progress=Progress("fill", 5, 1000)),
        "not filled; resync in progress at 5 of 1,000 rows",
    ),
    "filled": (kept_copy(found={"missing": 9, "different": 1}, is_fill=True), f"filled; {COMPARED} none"),
    "behind": (kept_copy(found={"behind": 9}), f"filled; {COMPARED} none"),
    "corrected": (
        kept_copy(found={"missing": 2, "extra": 1}),
        f"filled; {COMPARED} 2 missing (inserted), 1 extra (deleted)",
    ),
}


@pytest.mark.parametrize(("copy", "state"), LINES.values(), ids=LINES)
def test_line_of_a_copy(copy, state):
    assert list(copy_lines(report(copies=[copy]))) == [f"copy prices of store (topic orders): {state}"]


def test_control_characters_are_escaped():
    [line] = copy_lines(report(copies=[kept_copy(table="a\x1b[31m\n")]))
    assert line.isprintable()


@pytest.mark.parametrize(("is_abandoned", "levels"), [(True, ["error"]), (False, [])])
def test_paused_consumers_resync_is_an_error_unless_the_command_runs_it(is_abandoned, levels):
    copy = kept_copy(progress=Progress("command", is_abandoned=is_abandoned))
    consumer = report(paused_at=PAUSED_AT, is_local=True, copies=[copy])
    assert [problem.level for problem in copy_problems(consumer)] == levels


def test_gauges():
    series = _relay_gauges(overview(reporting(copies=[kept_copy(found={"missing": 2})])), None).series
    labels = (NAME, TOPIC, "")
    assert series["outbox_copy_filled"] == {labels: 1}
    assert series["outbox_copy_compared_timestamp_seconds"] == {labels: NOW}
    assert {key[-1]: rows for key, rows in series["outbox_copy_wrong_rows"].items() if rows} == {"missing": 2}


OUT_OF_RANGE = {"cause": "fill", "finished_at": 1e300, "differences": {}}


@pytest.mark.parametrize("copies", [None, [{}], [{"table": "a", "topic": "b", "type": "c", "last": OUT_OF_RANGE}]])
def test_report_with_malformed_copies_is_read_without_them(copies):
    members = {"topics": [TOPIC], "failures": [], "paused": None}
    intact = _parse(NAME, b"1 " + json.dumps(members).encode(), 1)
    assert _parse(NAME, b"1 " + json.dumps(members | {"copies": copies}).encode(), 1) == intact


@pytest.fixture
def services(migrated_databases, redis_url, prefix):
    with Services(migrated_databases("outbox"), migrated_databases("consumer"), redis_url, prefix) as services:
        yield services


def output(services, database, app, *arguments):
    environment = {"DATABASE_URL": database.url, "REDIS_URL": services.redis_url, "OUTBOX_KEY_PREFIX": services.prefix}
    return cached_cli.invoke(app, arguments, env=environment).stdout


@pytest.mark.long
def test_healthy_copy_of_a_table_without_events_raises_no_alarm(services, caplog):
    caplog.set_level(logging.INFO)
    services.create()
    services.start()
    services.run_for(30)
    assert "topic_unpublished" not in [getattr(record, "action", None) for record in caplog.records]

    for database in (services.catalog, services.store):
        status = json.loads(output(services, database, outbox_app, "status", "--json"))
        assert status["problems"] == []
        assert status["unknown_topics"] == []
        [consumer] = status["consumers"]
        assert [copy["is_filled"] for copy in consumer["copies"]] == [True]
        assert "wrong rows: none" in output(services, database, outbox_app, "status")
    assert "wrong rows: none" in output(services, services.store, consumer_app, "status", "store")
    assert json.loads(output(services, services.store, consumer_app, "status", "store", "--json"))["copies"]
    assert json.loads(output(services, services.store, consumer_app, "status", "--json"))["store"]["copies"]
    assert Gauges(services.settings(), "public")._collect().series["outbox_copy_filled"]

    alarms = {each.code for each in examine(copying(), services.settings()) if each.level != "ok"}
    assert not alarms & {"relay-missing", "topic-unknown", "copy-unsynced"}

    # The producer's doctor knows a topic's consumers from their groups, which a relay stores after the first event.
    services.catalog.execute("UPDATE products SET cents = 1 WHERE id = 1")
    services.until(lambda: list(services.catalog.execute("SELECT 1 FROM outbox_group")))
    assert "table-unrecorded" not in output(services, services.catalog, outbox_app, "doctor")


@pytest.mark.long
def test_error_of_a_rejected_row_stays_in_the_consumers_database(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int CONSTRAINT cheap CHECK (cents < 300), name text)")
    services.start()
    services.run_for(6)
    ours = output(services, services.store, outbox_app, "status", "--check")
    theirs = output(services, services.catalog, outbox_app, "status", "--check")
    assert ["FAIL  copy-unsynced" in text for text in (ours, theirs)] == [True, True]
    assert ["cheap" in text for text in (ours, theirs)] == [True, False]

    before = stored_consumers(services.store, "public")["store"]
    services.store.execute("DROP TABLE consumer_copies CASCADE")
    assert stored_consumers(services.store, "public")["store"] == replace(before, copies=[])


@pytest.mark.long
def test_doctor_reports_a_table_that_a_worker_would_refuse(services):
    [finding] = [each for each in examine(copying(), services.settings()) if each.code == "copy-unsynced"]
    assert finding.level == "error"
    assert "prices" in finding.what
