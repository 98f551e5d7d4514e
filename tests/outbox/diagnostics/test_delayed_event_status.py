"""The status counts delayed events by the database's clock, and every view shows them."""

import json
import uuid
from dataclasses import asdict
from datetime import timedelta

import pytest
from psycopg.conninfo import make_conninfo

from consumer.dashboard import summary
from outbox import record
from outbox.cli import top_screen
from outbox.cli.status_text import status_lines
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.rates import StatusSnapshot
from outbox.metrics.gauges import _relay_gauges
from outbox.store import Store
from outbox.store.status import DelayedCount
from tests.outbox.diagnostics.sites import overview, producer


def delay(harness, topic, due, recorded="0 s", number=1):
    """Record events that are due at the SQL expression `due`, as if that long ago."""
    events = [harness.event(topic=topic, version=None, run_at=timedelta(days=1)) for _ in range(number)]
    with harness.db.transaction():
        record(harness.db, *events)
    harness.db.execute(
        f"UPDATE outbox_delayed SET due_at = {due}, created_at = now() - %s::interval WHERE event_id = ANY (%s)",  # noqa: S608 - constant
        (recorded, [event.id for event in events]),
    )


@pytest.fixture
def login(harness):
    """A login with every privilege on the tables, and its URL."""
    name = f"login_{uuid.uuid4().hex}"
    harness.db.execute(f"CREATE ROLE {name} LOGIN PASSWORD 'x'; GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")
    yield name, make_conninfo(harness.database_url, user=name, password="x")
    harness.db.execute(f"DROP OWNED BY {name}; DROP ROLE {name}")


@pytest.mark.long
def test_event_is_overdue_once_it_is_both_recorded_and_due(harness):
    delay(harness, "never", "'infinity'", recorded="1 day")
    delay(harness, "backdated", "'-infinity'", recorded="1 hour")
    delay(harness, "late", "now() - interval '2 hours'", recorded="1 day", number=2)
    delay(harness, "late", "now() + interval '1 hour'")
    delay(harness, "job", "now() - interval '1 day'", recorded="1 day")
    harness.db.execute("UPDATE outbox_delayed SET topic = 'queue/mail' WHERE topic = 'job'")
    status = monitoring.status(harness.settings())
    counts = json.loads(json.dumps(asdict(status)))["delayed_events"]
    in_hours = {name: (n["events"], n["due"], round(n["overdue_seconds"] / 3600)) for name, n in counts.items()}
    assert in_hours == {"never": (1, 0, 0), "backdated": (1, 1, 1), "late": (3, 2, 2)}
    assert status.unpublished == 0


def test_count_is_bounded_and_a_large_topic_hides_no_other(harness):
    delay(harness, "large", "now() - interval '1 hour'", number=9)
    delay(harness, "small", "now() - interval '1 hour'")
    counts = Store().status.delayed(harness.db, ["large", "small"], 6)
    assert {name: f"{n.events:,} {n.due:,}" for name, n in counts.items()} == {"large": "3+ 3+", "small": "1 1"}


@pytest.mark.long
def test_role_that_cannot_read_them_reports_unknown(harness, login):
    name, url = login
    harness.db.execute(f"REVOKE ALL ON outbox_delayed FROM {name}")
    delay(harness, "orders", "now()")
    assert monitoring.status(harness.settings(database_url=url)).delayed_events is None


@pytest.mark.long
def test_remedy_names_the_privilege_that_the_relay_lacks(harness, login):
    name, url = login
    harness.db.execute(f"REVOKE DELETE ON outbox_delayed FROM {name}")
    delay(harness, "orders", "now() - interval '1 hour'", recorded="1 day")
    relay = harness.relay(database_url=url)
    relay.run_once()
    [problem] = problems(monitoring.detailed_overview(harness.settings()))
    relay.close()
    assert (problem.code, problem.level, list(problem.topics)) == ("delayed-overdue", "error", ["orders"])
    assert f"{name} lacks DELETE on outbox_delayed." in problem.do


@pytest.mark.parametrize(
    ("delayed", "line", "title", "gauge"),
    [
        ({}, None, None, None),
        (None, "delayed events: ? (this role cannot read outbox_delayed)", "? delayed", None),
        ({"new": DelayedCount(5, 2, 3.0)}, "topic new: 5 delayed events, 2 due (oldest 3.0 s)", "5 delayed", 5),
    ],
    ids=["none", "unknown", "some"],
)
def test_views(delayed, line, title, gauge):
    found = overview(producer(outbox={"delayed_events": delayed}))
    snapshot = StatusSnapshot(0, found, None)
    assert next((each for each in status_lines(found) if "delayed" in each), None) == line
    words = top_screen.Screen("public")._title(snapshot).plain.split(" · ")
    assert next((each for each in words if "delayed" in each), None) == title
    assert _relay_gauges(found, None).series.get("outbox_delayed_events", {}).get(("new",)) == gauge
    unpublished = summary.stages(snapshot)[0]
    assert (unpublished.count, "5 delayed" in unpublished.caption) == (0, bool(delayed))
