"""Recording an event with `run_at`."""

from datetime import UTC, datetime, timedelta, timezone

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.pool import NullPool

from outbox import Event, EventType, InvalidEvent, Job, SchemaError, SettingsError, context, record
from tests.support.drivers import Doing, dialect, on_every_kind
from tests.support.recording import event, rows

DUE = datetime(2090, 1, 31, 9, 0, 0, 123456, tzinfo=timezone(timedelta(hours=3)))


def waiting(url, columns="event_id, due_at"):
    with psycopg.connect(url) as connection:
        return connection.execute(f"SELECT {columns} FROM outbox_delayed ORDER BY event_id").fetchall()  # noqa: S608


@on_every_kind
async def test_delayed_event_shares_its_transaction_and_stays_out_of_the_outbox(doing: Doing, url):
    await doing.record(event(run_at=DUE))
    await doing.rollback()
    alone, before, between, after = event(run_at=DUE), event(), event(run_at=DUE), event()
    with context.bind(tenant="acme"):
        await doing.record(alone)
        await doing.record(before, between, after)
        await doing.record(alone)  # a producer's retry
    assert waiting(url) == []
    await doing.commit()
    assert waiting(url, "event_id, due_at, headers ->> 'tenant'") == [
        (alone.id, DUE, "acme"),
        (between.id, DUE, "acme"),
    ]
    assert rows(url, "event_id") == [(before.id,), (after.id,)]


@on_every_kind
async def test_tables_of_an_earlier_release_name_the_migration(doing: Doing, url):
    with psycopg.connect(url, autocommit=True) as owner:
        owner.execute("ALTER TABLE outbox_delayed ALTER created_at DROP DEFAULT")  # as in revision 21
        try:
            with pytest.raises(SchemaError, match="too old for delayed events; run: outbox migrate"):
                await doing.record(event(), event(run_at=DUE))
        finally:
            await doing.rollback()
            owner.execute("ALTER TABLE outbox_delayed ALTER created_at SET DEFAULT clock_timestamp()")


@pytest.mark.parametrize("immediate", [0, 2])
def test_with_a_schema_translate_map(url, immediate):
    engine = sa.create_engine(dialect(url), poolclass=NullPool)
    delayed = [event(run_at=DUE), event(run_at=DUE)]
    others = [event() for _ in range(immediate)]
    with engine.execution_options(schema_translate_map={None: "tenant"}).begin() as connection:
        record(connection, *others, *delayed)
        record(connection, delayed[0])
    assert waiting(url) == [(each.id, DUE) for each in delayed]
    assert rows(url, "event_id") == [(each.id,) for each in others]


def test_ambiguous_search_path_is_refused(url):
    with psycopg.connect(url) as connection:
        connection.execute("CREATE SCHEMA staging; SET LOCAL search_path = staging, public")
        with pytest.raises(SettingsError, match="search_path"):
            record(connection, event(run_at=DUE))


def test_declaration_takes_a_delay():
    earliest = datetime.now(UTC) + timedelta(minutes=15)
    overdue = EventType("orders", "overdue", dict)({}, run_at=timedelta(minutes=15))
    assert earliest <= overdue.run_at <= datetime.now(UTC) + timedelta(minutes=15)


@pytest.mark.parametrize(
    "fields",
    [
        {"run_at": DUE, "version": 0},
        {"run_at": datetime(2090, 1, 1)},
        {"run_at": timedelta(seconds=-1)},
        {"run_at": timedelta.max},
        {"run_at": 900},
    ],
    ids=["version", "naive", "negative", "absurd", "number"],
)
def test_invalid_delay_is_refused(fields):
    with pytest.raises(InvalidEvent) as refused:
        event(**fields)
    assert refused.value.field == "run_at"


def test_job_waits_in_its_queue_and_keeps_its_version(url):
    fields = {"type": "remind", "payload": {}, "version": 1, "run_at": DUE}
    with psycopg.connect(url) as connection:
        record(connection, Job(queue="mail", **fields), Event(topic="queue/mail", **fields))
    assert rows(url, "version, headers") == [(1, {"runat": "2090-01-31T06:00:00.123456Z"})] * 2
    assert waiting(url) == []


def test_row_that_the_outbox_would_refuse_cannot_wait(url):
    insert = """
        INSERT INTO outbox_delayed (event_id, topic, type, data, due_at) VALUES (gen_random_uuid(), 't', '', '', now())
    """
    with psycopg.connect(url) as connection, pytest.raises(psycopg.errors.CheckViolation):
        connection.execute(insert)
