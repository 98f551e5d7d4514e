"""Relays, consumers and diagnostics while PostgreSQL hangs or restarts."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from outbox.diagnostics import monitoring
from outbox.doctor import examine
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from tests.faults.outages import (
    CONSUMER,
    open_harness,
    start_logged,
)
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually, fault_seconds

#: Excludes the sessions of the startup checks.
_FROM_SESSIONS = "FROM pg_stat_activity WHERE application_name ~ '^(outbox relay|consumer ledger)'"


@pytest.fixture
def postgres(own_postgres: Callable[..., PostgresServer]) -> PostgresServer:
    server = own_postgres()
    for branch in ("outbox", "consumer"):
        schemas.upgrade(server.url, branch)  # type: ignore[arg-type]
    return server


def _sessions(url: str) -> set[str]:
    """Return the relay's and consumer's application names, without the asterisk that marks a transaction."""
    with psycopg.connect(url) as connection:
        return {row[0] for row in connection.execute(f"SELECT rtrim(application_name, ' *') {_FROM_SESSIONS}")}


def _terminate_sessions(url: str, before: set[str]) -> set[str]:
    """Terminate the sessions whose names are not in `before`, and return their names."""
    with psycopg.connect(url) as connection:
        sessions = (
            f"WITH sessions AS MATERIALIZED (SELECT pid, rtrim(application_name, ' *') AS name {_FROM_SESSIONS}) "
        )
        query = sessions + "SELECT name FROM sessions WHERE name <> ALL (%s) AND pg_terminate_backend(pid)"  # noqa: S608
        return {row[0] for row in connection.execute(query, (list(before),))}


@pytest.mark.long
@pytest.mark.parametrize("when", ["before", "after"], ids=["before connecting", "after connecting"])
def test_status_and_doctor_time_out_when_postgresql_hangs(
    stack: ExitStack, postgres: PostgresServer, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    """Neither server-side nor TCP timeouts fire on an established connection to a suspended server."""
    harness = stack.enter_context(RelayHarness(postgres.url, redis_url, prefix))
    monkeypatch.setattr("outbox.diagnostics.monitoring.DATABASE_TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr("outbox.doctor.examination._CHECK_TIMEOUT_SECONDS", 0.3)
    settings = harness.settings(database_url=f"{postgres.url}?connect_timeout=2")
    if when == "before":
        postgres.pause()
    else:
        connect = connections.connect

        def connect_and_hang(*arguments: object, **options: object) -> psycopg.Connection[object]:
            connection = connect(*arguments, **options)  # type: ignore[arg-type]
            postgres.pause()
            return connection

        monkeypatch.setattr(connections, "connect", connect_and_hang)
    with pytest.raises(psycopg.OperationalError):
        monitoring.status(settings)
    if when == "after":
        postgres.resume()
    found = [(finding.code, finding.level) for finding in examine(settings) if finding.level == "error"]
    assert found == [("database-unavailable", "error")]
    postgres.resume()
    monkeypatch.undo()
    assert monitoring.status(harness.settings()).relays == 0


@pytest.mark.core
@pytest.mark.long
def test_delivery_survives_postgresql_restarts_and_terminated_backends(
    stack: ExitStack, postgres: PostgresServer, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    server = own_valkey()
    harness = open_harness(stack, postgres.url, server.url)
    paths = [tmp_path / "relay", tmp_path / "consumer"]
    processes = [start_logged(harness, paths[0], "outbox", "relay"), start_logged(harness, paths[1], *CONSUMER)]
    ids: list[str] = []
    eventually(lambda: _sessions(postgres.url) == {"outbox relay", "consumer ledger"}, poll_seconds=0.1)
    for number in (34, 33, 33):
        with psycopg.connect(postgres.url) as connection:
            for _ in range(number):
                ids += harness.write(1, connection)
                connection.commit()
        before = [len(path.read_text().splitlines()) for path in paths]
        postgres.kill()
        time.sleep(fault_seconds(0.3, 10))  # the length of the outage
        postgres.start()
        terminated: set[str] = set()
        eventually(
            lambda: terminated.update(_terminate_sessions(postgres.url, terminated)) or len(terminated) == 2,  # noqa: B023
            poll_seconds=0.1,
        )
        for path, lines in zip(paths, before, strict=True):
            assert len(path.read_text().splitlines()) - lines < 50
            assert "sqlalchemy.pool" not in path.read_text(), "pool tracebacks would flood the log"
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        query = "SELECT event_id::text, count(*) FROM public.effects GROUP BY 1"
        expected = dict.fromkeys(ids, 1)
        eventually(lambda: dict(connection.execute(query).fetchall()) == expected)
        assert connection.execute("SELECT count(*) FROM public.processed_messages").fetchone() == (100,)
    eventually(lambda: harness.redis.xpending(harness.key(), "ledger")["pending"] == 0)
    assert [process.poll() for process in processes] == [None, None]
