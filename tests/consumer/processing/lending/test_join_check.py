"""A worker proves at startup that a handler's session joins the event's transaction."""

import contextvars

import pytest
import sqlalchemy
from sqlalchemy import event as events
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer
from consumer.processing.lending.adapters.sqlalchemy_pool import Checkouts
from consumer.processing.lending.connection import LentConnection
from outbox.errors import DatabaseUnavailable, SettingsError
from tests.consumer.processing.application import processor
from tests.support.bank import delivery


def noting(app, **options):
    consumer = app.consumer(**options)
    consumer.on("e")(app.adapted(lambda event: app.add_note("a")))
    return processor(app.bank, consumer)


@pytest.mark.core
@pytest.mark.parametrize(
    ("owner", "method", "sabotage", "cause"),
    [
        (Checkouts, "check_out", lambda self: None, "ran in another transaction"),
        (LentConnection, "commit", lambda self: self.loan.driver.commit(), "commit ended that transaction"),
        (Checkouts, "check_out", lambda self: self.renamed_attribute, "renamed_attribute"),
    ],
    ids=["other_connection", "real_commit", "changed_library"],
)
def test_worker_refuses_to_start_if_sessions_do_not_join(app, monkeypatch, owner, method, sabotage, cause):
    monkeypatch.setattr(owner, method, sabotage)
    with pytest.raises(SettingsError, match=cause) as raised:
        noting(app).check_database()
    assert f"SQLAlchemy {sqlalchemy.__version__}" in str(raised.value)


def test_check_keeps_no_write_and_runs_no_commit_hook(sync_app, bank):
    calls = []

    @events.listens_for(sync_app.Session, "before_commit")
    def audit(session):
        session.execute(sqlalchemy.text("INSERT INTO notes (body) VALUES ('audit')"))
        calls.append("before")

    events.listen(sync_app.Session, "after_commit", lambda session: calls.append("after"))
    events.listen(sync_app.Session, "after_rollback", lambda session: calls.append("rollback"))
    noting(sync_app).check_database()
    assert calls == ["before"]
    assert bank.notes == []
    assert sync_app.engine.pool.checkedout() == 0


def test_listener_that_needs_a_tenant_does_not_prevent_the_start(app, bank):
    tenant = contextvars.ContextVar("tenant")
    events.listen(app.engine, "begin", lambda connection: tenant.get())

    def handler(event):
        tenant.set("a")
        app.add_note("a")

    consumer = app.consumer()
    consumer.on("e")(app.adapted(handler))
    started = processor(bank, consumer)
    started.check_database()
    assert started.process([delivery("e")]) == ["applied"]


def test_session_that_reads_from_a_replica_passes(sync_app, bank):
    replica = bank.engine()

    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None, **options):
            return sync_app.engine if mapper else replica

    started = noting(sync_app, database=sessionmaker(sync_app.engine, class_=RoutingSession))
    started.check_database()
    assert started.process([delivery("e")]) == ["applied"]


def test_connection_that_is_lost_during_the_check_is_an_outage(app, bank):
    def terminate(connection):
        connection.connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

    events.listen(app.engine, "commit", terminate)
    started = noting(app)
    with pytest.raises(DatabaseUnavailable):
        started.check_database()
    events.remove(app.engine, "commit", terminate)
    started.check_database()
    assert started.process([delivery("e")]) == ["applied"]


async def async_handler(event):
    pass


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
@pytest.mark.parametrize("handler", [lambda event: None, async_handler], ids=["sync", "async"])
def test_django_starts_only_if_atomic_blocks_join(bank, monkeypatch, caplog, handler):
    consumer = Consumer("bank", topics=["bank"], database="default")
    consumer.on("e")(handler)
    with caplog.at_level("INFO"):
        processor(bank, consumer).check_database()
    assert caplog.messages == []
    monkeypatch.setattr(LentConnection, "commit", lambda self: self.loan.driver.commit())
    with pytest.raises(SettingsError, match="commit ended that transaction.* Django "):
        processor(bank, consumer).check_database()


@pytest.mark.parametrize("statement", ["RESET ALL", "DISCARD ALL"])
def test_pool_that_resets_its_connections_passes(sync_app, statement):
    @events.listens_for(sync_app.engine, "reset")
    def reset(connection, _record, _state):
        connection.rollback()
        connection.autocommit = True
        connection.cursor().execute(statement)
        connection.autocommit = False

    started = noting(sync_app)
    started.check_database()
    assert started.process([delivery("e")]) == ["applied"]
