"""An application's calls follow the configured schemas, and refuse a search path that makes them ambiguous."""

import os
from unittest.mock import patch

import psycopg
import pytest
import sqlalchemy as sa

import consumer.tables
import outbox.tables
from consumer import Consumer, first_time, first_time_async
from outbox import Job, SettingsError, Writer, jobs, record
from outbox.migrate import migrate
from tests.support.drivers import Doing, on_every_kind, opened
from tests.support.recording import event

pytestmark = pytest.mark.xdist_group("writer_schemas")

SELECT_STAGING = "SET LOCAL search_path = staging, public"
mailer = Consumer("mail", queues=["mail"])


@mailer.task
def send() -> None:
    pass


@pytest.fixture(scope="module")
def _staged_url(new_database_url):
    url = new_database_url()
    with psycopg.connect(url) as connection:
        migrate(connection, schema="staging")
    return url


@pytest.fixture
def url(_staged_url):
    with psycopg.connect(_staged_url) as connection:
        for schema in ("public", "staging"):
            for table in ("outbox", "processed_messages", "consumer_unique_calls"):
                connection.execute(f"DELETE FROM {schema}.{table}")  # noqa: S608 - constants
    return _staged_url


def counts(url, table="outbox"):
    """Return the number of rows in public and in staging."""
    query = f"SELECT (SELECT count(*) FROM public.{table}), (SELECT count(*) FROM staging.{table})"  # noqa: S608 - ours
    with psycopg.connect(url) as connection:
        return connection.execute(query).fetchone()


async def is_new(doing):
    if doing.is_async:
        return await first_time_async(doing.handle, "hooks", "a")
    return first_time(doing.handle, "hooks", "a")


@pytest.mark.long
@on_every_kind
async def test_variables_are_read_on_each_call(doing: Doing, url):
    await doing.record(event())
    assert await is_new(doing)
    with patch.dict(os.environ, OUTBOX_SCHEMA="staging", CONSUMER_SCHEMA='"staging"'):  # docker keeps the quotes
        await doing.record(event(), event())
        assert await is_new(doing)
        assert not await is_new(doing)
    await doing.commit()
    assert counts(url) == (1, 2)
    assert counts(url, "processed_messages") == (1, 1)


@on_every_kind
async def test_ambiguous_search_path_records_nothing(doing: Doing, url):
    await doing.execute(SELECT_STAGING)
    with pytest.raises(SettingsError, match="OUTBOX_SCHEMA=public"):
        await doing.record(event(), event())


@on_every_kind
async def test_ambiguous_search_path_uses_no_key(doing: Doing, url):
    await doing.execute(SELECT_STAGING)
    with pytest.raises(SettingsError, match="CONSUMER_SCHEMA=public"):
        await is_new(doing)


@pytest.mark.parametrize("path", ["''", "missing, public", "public, staging"])
def test_search_path_that_selects_no_other_schema_is_accepted(url, path):
    with psycopg.connect(url) as connection:
        connection.execute(f"SET search_path = {path}")
        record(connection, event())
        assert first_time(connection, "hooks", "a")
    assert counts(url) == (1, 0)


def test_schema_per_tenant_states_public(url, monkeypatch):
    monkeypatch.setenv("OUTBOX_SCHEMA", "public")
    monkeypatch.setenv("CONSUMER_SCHEMA", "public")
    with psycopg.connect(url) as connection:
        connection.execute(SELECT_STAGING)
        record(connection, event())
        assert first_time(connection, "hooks", "a")
    assert counts(url) == counts(url, "processed_messages") == (1, 0)


def test_explicit_schema_wins(url, monkeypatch):
    monkeypatch.setenv("OUTBOX_SCHEMA", "staging")
    monkeypatch.setenv("CONSUMER_SCHEMA", "staging")
    with psycopg.connect(url) as connection:
        connection.execute(SELECT_STAGING)
        Writer(schema="public").record(connection, event())
        assert first_time(connection, "hooks", "a", schema="public")
    assert counts(url) == counts(url, "processed_messages") == (1, 0)


@pytest.mark.parametrize("task", [send, send.using(unique=1)], ids=["plain", "unique"])
def test_task_follows_the_variable_and_is_refused_in_autocommit_mode_too(url, monkeypatch, task):
    with psycopg.connect(url, autocommit=True, options="-c search_path=staging") as connection:
        with pytest.raises(SettingsError, match="OUTBOX_SCHEMA"):
            task.enqueue(connection)
        assert counts(url) == counts(url, "consumer_unique_calls") == (0, 0)
        monkeypatch.setenv("OUTBOX_SCHEMA", "staging")
        task.enqueue(connection)
    assert counts(url) == (0, 1)


def test_django_setting_overrides_the_environment(url, monkeypatch):
    monkeypatch.setenv("OUTBOX_SCHEMA", "public")
    with opened("django", url, autocommit=True) as connection:
        from django.conf import settings
        from django.db import transaction

        settings.OUTBOX = {"OUTBOX_SCHEMA": "staging", "CONSUMER_SCHEMA": "staging"}
        with transaction.atomic("own"):
            record(connection, event())
            assert first_time(connection, "hooks", "a")
    assert counts(url) == counts(url, "processed_messages") == (0, 1)


def test_translation_states_the_schema_only_if_it_names_public(url):
    with opened("session", url, execution_options={"schema_translate_map": {"public": "staging"}}) as session:
        session.execute(sa.text(SELECT_STAGING))
        record(session, event())
        session.commit()
    with opened("session", url, execution_options={"schema_translate_map": {None: "staging"}}) as session:
        record(session, event(), event())
        send.using(unique=1).enqueue(session)
        session.commit()
        session.execute(sa.text(SELECT_STAGING))
        with pytest.raises(SettingsError, match="search_path"):
            record(session, event())
    assert counts(url) == (3, 1)


def test_invalid_variable_is_named(url, monkeypatch):
    monkeypatch.setenv("OUTBOX_SCHEMA", "a;b")
    with psycopg.connect(url) as connection, pytest.raises(SettingsError, match="OUTBOX_SCHEMA"):
        record(connection, event())


def test_tables_follow_the_variables(monkeypatch):
    assert outbox.tables.outbox_table().schema == "public"
    monkeypatch.setenv("OUTBOX_SCHEMA", "events")
    monkeypatch.setenv("CONSUMER_SCHEMA", "ledger")
    assert outbox.tables.outbox_table().schema == Writer().schema == "events"
    assert "ledger.processed_messages" in consumer.tables.metadata().tables
    assert outbox.tables.outbox_table("public").schema == "public"


@pytest.mark.long
def test_migrate_follows_each_variable_and_refuses_an_ambiguous_path(url, monkeypatch):
    with opened("psycopg", url) as connection:
        connection.execute(SELECT_STAGING)
        monkeypatch.setenv("OUTBOX_SCHEMA", "events")
        with pytest.raises(SettingsError, match="CONSUMER_SCHEMA"):
            migrate(connection)
        monkeypatch.setenv("CONSUMER_SCHEMA", "ledger")
        migrate(connection)
        record(connection, event())
        assert first_time(connection, "hooks", "a")
        assert connection.execute("SELECT to_regclass('ledger.outbox')").fetchone() == (None,)


def test_direct_enqueue_follows_the_key_prefix(redis_url, prefix, monkeypatch):
    job = Job(queue="mail", type="send", payload={})
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)
    jobs.enqueue(redis_url, job)
    assert jobs.state(redis_url, "mail", job.id, prefix=prefix)
    assert jobs.state(redis_url, "mail", job.id)
    assert jobs.state(redis_url, "mail", job.id, prefix="") is None
