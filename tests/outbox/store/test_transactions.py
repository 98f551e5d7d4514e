"""A role without ``pg_read_all_stats`` detects other roles' old transactions."""

import secrets

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from outbox.diagnostics.monitoring import overview
from outbox.doctor import Limits
from outbox.doctor.postgres_checks import transactions
from outbox.store import open_transactions
from tests.support.waiting import eventually


@pytest.fixture
def observer(harness):
    role = f"r{secrets.token_hex(4)}"
    harness.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{role}' IN ROLE pg_read_all_data")
    with psycopg.connect(make_conninfo(harness.database_url, user=role, password=role), autocommit=True) as connection:
        yield connection
    harness.db.execute(f"DROP ROLE {role}")


def age(observer, connection):
    found = {each.pid: each.seconds for each in open_transactions(observer, "public")}
    return found.get(connection.info.backend_pid)


def write_old_event(harness):
    """Return the event's age, which cannot exceed the server's."""
    harness.write(1)
    return harness.one(
        "UPDATE outbox SET created_at = pg_postmaster_start_time() + interval '1 ms' "
        "RETURNING extract(epoch FROM now() - created_at)::float8"
    )


@pytest.mark.parametrize("statement", ["SELECT", "SELECT pg_current_xact_id()"], ids=["reading", "writing"])
def test_hidden_transaction_is_timed_without_events(harness, observer, statement):
    other = harness.connect()
    assert age(observer, other) is None
    other.execute(statement)
    assert observer.execute(
        "SELECT xact_start FROM pg_stat_activity WHERE pid = %s", [other.info.backend_pid]
    ).fetchall() == [(None,)]
    assert age(observer, other) == 0
    assert 0 < age(observer, other) < age(observer, other)
    other.commit()
    other.execute(statement)
    assert age(observer, other) == 0, "the session's next transaction is timed anew"
    other.rollback()
    assert age(observer, other) is None


def test_later_event_dates_a_writing_transaction_at_first_sight(harness, observer):
    earlier, later = harness.connect(), harness.connect()
    earlier.execute("SELECT pg_current_xact_id()")
    seconds = write_old_event(harness)
    later.execute("SELECT pg_current_xact_id()")
    harness.db.execute("SELECT pg_current_xact_id()")  # so that snapshots list both as running
    ages = {each.pid: each.seconds for each in open_transactions(observer, "public")}
    assert ages[earlier.info.backend_pid] >= seconds
    assert ages[later.info.backend_pid] == 0


def test_doctor_names_the_hidden_session_with_the_oldest_snapshot(harness, observer):
    newer, older = harness.connect(), harness.connect(application_name="report")
    older.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    older.execute("SELECT")
    harness.write(1)
    newer.execute("SELECT pg_current_xact_id()")
    findings = {each.code: each for each in transactions(observer, Limits(), "public")}
    assert f"pid {older.info.backend_pid} (report, {older.info.user})" in findings["oldest-snapshot"].what
    assert findings["oldest-snapshot"].level == "ok"


@pytest.mark.long
def test_relays_gauge_grows_while_a_hidden_transaction_is_open(harness, observer):
    info = observer.info
    settings = harness.settings(
        database_url=f"postgresql://{info.user}:{info.user}@{info.host}:{info.port}/{info.dbname}"
    )
    harness.connect().execute("SELECT")
    eventually(lambda: overview(settings).oldest_transaction_seconds > 0.1)
