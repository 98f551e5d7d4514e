"""Logical replication must survive new partitions, or the doctors must warn."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from consumer import Consumer
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from outbox import doctor
from outbox.doctor import preflight
from outbox.embedded import PostgresServer
from outbox.postgres.partitions import Partitions
from outbox.retry import Stop
from outbox.settings import RelaySettings
from tests.outbox.installations import install_outbox
from tests.support.migrations import insert


@pytest.mark.long
@pytest.mark.parametrize(
    ("tables", "levels"),
    [
        ("ALL TABLES", ["warning", "warning"]),
        ("TABLES IN SCHEMA public", ["warning", "warning"]),
        ("TABLE outbox", ["warning", "ok"]),
        ("TABLE dead_letters", ["ok", "ok"]),
        ("ALL TABLES WITH (publish_via_partition_root)", ["ok", "ok"]),
    ],
)
def test_doctors_and_startup_warn(
    database_url: str, redis_url: str, prefix: str, caplog: pytest.LogCaptureFixture, tables: str, levels: list[str]
) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        if "SCHEMA" in tables and connection.info.server_version < 150_000:
            pytest.skip("requires PostgreSQL 15")
        connection.execute(f"CREATE PUBLICATION replica FOR {tables}")
    given: Any = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    findings = doctor.examine(RelaySettings(**given))
    findings += consumer_doctor.examine(Consumer("any", topics=["t"]), ConsumerSettings(**given))
    findings = [found for found in findings if found.code == "publication"]
    assert [found.level for found in findings] == levels
    preflight.examine(lambda: findings, strict=True, stopping=Stop())
    assert ("publish_via_partition_root" in caplog.text) == ("warning" in levels)


@pytest.mark.long
def test_moved_rows_are_published_under_the_root(own_postgres: Callable[..., PostgresServer]) -> None:
    url = own_postgres(setup=install_outbox, settings={"wal_level": "logical"}).url
    with psycopg.connect(url, autocommit=True) as connection:
        insert(connection, 3)
        connection.execute("CREATE PUBLICATION replica FOR ALL TABLES WITH (publish_via_partition_root)")
        connection.execute("SELECT pg_create_logical_replication_slot('replica', 'pgoutput')")
        assert Partitions("public", "outbox", "position").create(connection, 0, 0, 1000, 0) == 1
        assert connection.execute("SELECT position FROM outbox_0_1000").fetchall() == [(1,), (2,), (3,)]
        messages = connection.execute(
            "SELECT data FROM pg_logical_slot_get_binary_changes("
            "'replica', NULL, NULL, 'proto_version', '1', 'publication_names', 'replica')"
        ).fetchall()
        root = connection.execute("SELECT int4send('outbox'::regclass::oid::integer)").fetchone()
    # A message starts with its type and the table's OID (PostgreSQL manual, "Logical Replication Message Formats").
    assert [(data[1:5],) for (data,) in messages if data[:1] == b"I"] == [root] * 3
