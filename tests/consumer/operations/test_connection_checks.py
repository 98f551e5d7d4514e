"""The checks that compare a consumer's concurrency with the available PostgreSQL connections."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import psycopg
import pytest
import sqlalchemy

from consumer import Consumer
from consumer.operations.connection_checks import check_connections
from consumer.operations.startup import examine_all
from consumer.settings import ConsumerSettings
from outbox.doctor.preflight import examine
from outbox.postgres import connections
from outbox.store import DatabaseFacts
from outbox.store.server import database_facts

wallet, orders = Consumer("wallet", topics=["payments"]), Consumer("orders", topics=["payments"])
mailer, mixed = Consumer("mailer", queues=["mail"]), Consumer("mixed", queues=["work"])


@wallet.on("paid")
@orders.on("*")
@mixed.job("store")
def store(event: Any, session: Any) -> None: ...


@mailer.job("send")
@mixed.job("send")
def send(job: Any) -> None: ...


@pytest.fixture
def settings(database_url: str, redis_url: str, prefix: str) -> Callable[..., ConsumerSettings]:
    return lambda **options: ConsumerSettings(
        database_url=database_url, redis_url=redis_url, key_prefix=prefix, **options
    )


@pytest.fixture
def facts(database_url: str) -> DatabaseFacts:
    with connections.connect(database_url, "test", autocommit=True) as connection:
        return database_facts(connection)


@pytest.mark.parametrize(
    ("consumers", "options", "expected"),
    [
        ([wallet], {}, set()),
        ([wallet], {"concurrency": 20, "processes": 4}, set()),
        ([wallet], {"concurrency": 20, "processes": 5}, {"connection-limit"}),
        ([wallet, orders], {"concurrency": 20, "processes": 3}, {"connection-limit"}),
        ([wallet], {"concurrency": 150, "max_connections": 150}, {"connection-limit"}),
        ([wallet], {"concurrency": 100}, {"concurrency-limit"}),
        ([wallet], {"concurrency": 100, "max_connections": 20}, set()),
        ([mixed], {"concurrency": 100}, set()),
        ([mailer], {"concurrency": 1000, "processes": 8}, set()),
    ],
)
def test_warnings(
    facts: DatabaseFacts,
    settings: Callable[..., ConsumerSettings],
    consumers: list[Consumer],
    options: dict[str, int],
    expected: set[str],
) -> None:
    findings = check_connections(consumers, settings(**options), replace(facts, connection_limit=97))
    assert {finding.code for finding in findings if finding.level != "ok"} == expected


@pytest.mark.parametrize(
    ("database", "takes_session", "expected"),
    [(None, True, 7), ("engine", True, 11), ("engine", False, 3), ("default", True, 11), ("default", False, 7)],
)
def test_the_applications_connections_are_counted(facts, settings, database, takes_session, expected) -> None:
    database = sqlalchemy.create_engine("postgresql+psycopg://") if database == "engine" else database
    consumer = Consumer("jobs", queues=["jobs"], database=database)
    consumer.job("send", transaction=takes_session)(lambda job: None)
    [_, finding] = check_connections([consumer], settings(concurrency=4), facts)
    assert f"can open {expected} connections" in finding.what


def test_the_servers_limit_does_not_apply_to_clients_of_a_pooler(
    facts: DatabaseFacts, settings: Callable[..., ConsumerSettings]
) -> None:
    given = settings(concurrency=10_000, max_connections=10_000)
    assert {finding.level for finding in check_connections([wallet], given, replace(facts, pooled=True))} == {"ok"}


def test_the_limit_is_the_lower_of_the_servers_and_the_databases(database_url: str) -> None:
    with connections.connect(database_url, "test", autocommit=True) as connection:
        [(maximum,)] = connection.execute("SELECT current_setting('max_connections')::integer")
        assert 7 < database_facts(connection).connection_limit < maximum
        with connection.transaction(force_rollback=True):
            name = psycopg.sql.Identifier(connection.info.dbname)
            connection.execute(psycopg.sql.SQL("ALTER DATABASE {} CONNECTION LIMIT 7").format(name))
            assert database_facts(connection).connection_limit == 7


@pytest.mark.long
def test_a_strict_start_logs_the_warnings_and_continues(
    facts: DatabaseFacts, settings: Callable[..., ConsumerSettings], caplog: pytest.LogCaptureFixture
) -> None:
    # One consumer would fit.
    processes = facts.connection_limit // 46 + 1
    findings = examine_all([wallet, orders], settings(concurrency=100, processes=processes))
    codes = {"connection-limit", "concurrency-limit"}
    examine(lambda: [finding for finding in findings if finding.code in codes], strict=True, stopping=threading.Event())
    assert {record.code for record in caplog.records if getattr(record, "action", "") == "start_danger"} == codes
