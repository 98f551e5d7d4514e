"""What a failed statement leaves in PostgreSQL's log, which by default has its text but not its bound parameters."""

import asyncio
import re
import sys
from base64 import b64encode
from contextlib import suppress

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from consumer import Consumer, Execute, Order, Reject
from outbox import Event, record, record_async
from outbox.errors import OutboxError
from outbox.postgres import schema
from pytest_outbox import new_database, started
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application, processor
from tests.support import forkserver
from tests.support.bank import ADD_NOTE, Bank, delivery
from tests.support.cached_postgres import CachedPostgres
from tests.support.django_project import DjangoProject
from tests.support.drivers import EVERY_KIND, dialect, django_connection, run_on
from tests.support.versions import MATRIX_POSTGRES
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("server log")]

SECRET = "S3cr3t-S3cr3t"
_JSON = f'"{SECRET}"'.encode()
#: The forms in which the drivers and the ledger write that payload as a literal.
_FORMS = (SECRET, SECRET.encode().hex(), b64encode(_JSON).decode())
_REFUSAL = "refused by the test"
_PREPARED = "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE %s"


class Site:
    """A migrated database on a server with the default logging."""

    def __init__(self, server, bank):
        self.bank = bank
        self.url = bank.url
        self.port = server.port
        self.log = server.data_dir / "server.log"
        self.log.write_text("")  # of earlier tests
        self.execute = bank.connection.execute
        self.execute(f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE '{_REFUSAL}'; END$$")

    def refuse(self, table, condition="true"):
        self.execute(f"""
            CREATE OR REPLACE TRIGGER refuse BEFORE INSERT OR UPDATE ON {table}
            FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION refuse()
        """)

    def has_logged_secret(self):
        """Wait for a refused statement, then search the log and empty it."""
        eventually(lambda: re.search(f"{_REFUSAL}.*STATEMENT", self.log.read_text(), re.DOTALL))
        text = self.log.read_text()
        self.log.write_text("")
        return any(form in text for form in _FORMS)


@pytest.fixture(scope="module")
def server():
    with started(CachedPostgres, binaries=MATRIX_POSTGRES, settings={"fsync": "off"}) as running:
        yield running


@pytest.fixture(scope="module")
def template(server):
    with new_database(server.url) as url:
        schema.upgrade(url, "outbox")
        schema.upgrade(url, "consumer")
        yield sa.make_url(url).database


@pytest.fixture
def site(server, template):
    with new_database(server.url, template=template) as url, Bank(url) as bank:
        yield Site(server, bank)


def _process(site, driver, handle, count=1):
    if driver:
        app = Application(site.bank, driver)
        consumer = app.consumer()
        consumer.on("e", order=Order.KEY)(app.adapted(handle))
    else:
        consumer = Consumer("bank", topics=["bank"])
        consumer.on("e", order=Order.KEY)(lambda event, session: handle(event))
    with suppress(OutboxError):
        processor(site.bank, consumer).process([delivery("e", SECRET, key=str(driver)) for _ in range(count)])


@pytest.mark.parametrize(
    ("table", "condition", "error"),
    [
        pytest.param("message_failures", "true", ConnectionError, id="retry"),
        pytest.param("message_failures", "NEW.reason = 'key_blocked'", ConnectionError, id="parked"),
        pytest.param("dead_letters", "true", Reject, id="dead letter"),
    ],
)
def test_stored_events_stay_out_of_the_server_log(site, table, condition, error):
    def fail(event):
        raise error("failed")

    site.refuse(table, condition)
    for driver in (None, *SYNC_DRIVERS, *ASYNC_DRIVERS):
        _process(site, driver, fail, count=4)
        assert not site.has_logged_secret(), driver


def test_returned_statement_keeps_its_parameters_out_of_the_server_log(site):
    site.refuse("notes")
    for options in ({}, {"database": Application(site.bank, "psycopg").database}):
        consumer = Consumer("bank", topics=["bank"], **options)
        consumer.on("e")(lambda event, session: Execute(ADD_NOTE, {"body": SECRET}))
        processor(site.bank, consumer).process([delivery("e"), delivery("e")])
        assert not site.has_logged_secret()


def test_recorded_events_reach_the_server_log_only_with_psycopg2(site):
    async def scenario(doing):
        with pytest.raises(Exception, match=_REFUSAL):
            await doing.record(Event(topic="bank", type="e", payload=SECRET))

    site.refuse("outbox")
    for kind in EVERY_KIND:
        run_on(kind, site.url, scenario)
        assert site.has_logged_secret() == kind.endswith("psycopg2"), kind

    options = {"host": "127.0.0.1", "port": site.port, "user": "postgres", "server_side_binding": True}
    with django_connection("postgresql", sa.make_url(site.url).database, options) as connection:
        connection.set_autocommit(False)
        with pytest.raises(psycopg.errors.RaiseException):
            record(connection, Event(topic="bank", type="e", payload=SECRET))
    assert not site.has_logged_secret()


def _record_with_client_cursors(url, event):
    """Return a function for each way to configure them. It records the event, and counts the prepared INSERTs."""
    options = {"cursor_factory": psycopg.ClientCursor, "prepare_threshold": 0}
    async_options = {**options, "cursor_factory": psycopg.AsyncClientCursor}

    def direct():
        with psycopg.connect(url, **options) as connection:
            record(connection, event)
            return connection.execute(_PREPARED, ["%INSERT%"]).fetchone()[0]

    def alchemy(**execution_options):
        engine = sa.create_engine(dialect(url), connect_args=options, poolclass=sa.NullPool)
        with engine.execution_options(**execution_options).begin() as connection:
            return in_alchemy(connection)

    def in_alchemy(connection):
        record(connection, event)
        connection.exec_driver_sql("SET application_name = %s", ("only a client can bind this",))
        return connection.exec_driver_sql(_PREPARED, ("%INSERT%",)).scalar()

    async def async_direct():
        async with await psycopg.AsyncConnection.connect(url, **async_options) as connection:
            await record_async(connection, event)
            return (await (await connection.execute(_PREPARED, ["%INSERT%"])).fetchone())[0]

    async def async_alchemy():
        engine = create_async_engine(dialect(url), connect_args=async_options, poolclass=sa.NullPool)
        async with engine.begin() as connection:
            return await connection.run_sync(in_alchemy)

    return [
        direct,
        alchemy,
        lambda: alchemy(schema_translate_map={"public": "public"}),
        lambda: asyncio.run(async_direct()),
        lambda: asyncio.run(async_alchemy()),
    ]


def test_client_cursors_neither_log_nor_prepare_an_event(site):
    """A prepared statement would fail behind a pooler."""
    routes = _record_with_client_cursors(site.url, Event(topic="bank", type="e", payload=SECRET))
    assert [route() for route in routes] == [0] * len(routes)
    assert site.execute("SELECT count(*) FROM outbox").fetchone() == (len(routes),)
    site.refuse("outbox")
    for route in routes:
        with pytest.raises(Exception, match=_REFUSAL):
            route()
        assert not site.has_logged_secret(), route


def test_rows_of_a_recorded_table_stay_out_of_the_server_log(site):
    site.execute("INSERT INTO notes (body) VALUES (%s), (%s)", [SECRET, SECRET])
    site.execute("SELECT outbox_record_changes('notes', 'notes', 'note', ARRAY['body', 'author'])")
    site.refuse("outbox")
    with pytest.raises(psycopg.errors.RaiseException):
        site.execute("UPDATE notes SET author = 'another'")
    assert not site.has_logged_secret()

    command = [sys.executable, "-m", "outbox", "record-rows", "notes", "--yes"]
    forkserver.run(command, env={"DATABASE_URL": site.url}, capture_output=True, timeout=60)
    assert not site.has_logged_secret()


@pytest.mark.parametrize("transaction", [True, False], ids=["transaction", "autocommit"])
def test_return_value_of_a_task_stays_out_of_the_server_log(site, tmp_path, redis_url, prefix, transaction):
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        project.configure(f"TASKS['default']['OPTIONS']['TRANSACTION'] = {transaction}")
        project.module("work", f"@task\ndef look_up(): return {SECRET!r}")
        project.manage("migrate")
        site.refuse("outbox_consumer_taskcall", "NEW.return_value IS NOT NULL")
        project.start("outbox_worker")
        project.shell("from shop.work import look_up; look_up.enqueue()")
        assert not site.has_logged_secret()


_TASKS = f"""
@task
def mail(token): pass

@task
def forward(): mail.enqueue({SECRET[:3]!r} + {SECRET[3:]!r})
"""


@pytest.mark.parametrize("table", ["outbox", "outbox_consumer_taskcall"])
def test_arguments_of_a_task_stay_out_of_the_server_log(site, tmp_path, redis_url, prefix, table):
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        project.module("work", _TASKS)
        project.manage("migrate")
        project.shell("from shop.work import forward; forward.enqueue()")
        site.refuse(table, "NEW::text ~ 'work.mail'")
        project.shell(f"""
            from contextlib import suppress
            from shop.work import mail
            with suppress(Exception):
                mail.enqueue({SECRET!r})
        """)
        assert not site.has_logged_secret()
        project.start("outbox_worker")
        assert not site.has_logged_secret(), "in another task's transaction"


def test_django_observes_the_insert_of_a_call(site, tmp_path, redis_url, prefix):
    """The wrapper runs a statement of its own, and adds one with a parameter, as django-pghistory does."""
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        project.module("work", _TASKS)
        project.manage("migrate")
        project.shell("""
            from django.db import connection, transaction
            from django.test.utils import CaptureQueriesContext
            from shop.work import mail

            seen = []

            def prepend(execute, sql, params, many, context):
                seen.append(sql)
                execute("SET LOCAL lock_timeout = %s", [1000], many, context)
                return execute("SET LOCAL application_name = %s; " + sql, ["shop", *params], many, context)

            with transaction.atomic(), CaptureQueriesContext(connection) as queries:
                with connection.execute_wrapper(prepend):
                    mail.enqueue("a")
            assert len(seen) == len(queries) == 1
            assert "outbox_consumer_taskcall" in queries[0]["sql"]
        """)
        stored = site.execute("SELECT arguments FROM outbox_consumer_taskcall").fetchall()
        assert stored == [('{"args": ["a"], "kwargs": {}}',)]


def test_failed_insert_of_a_call_cancels_the_commit_hooks(site, tmp_path, redis_url, prefix):
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        project.module("work", _TASKS)
        project.manage("migrate")
        site.refuse("outbox_consumer_taskcall", "true")
        shown = project.shell("""
            from django.db import DatabaseError, transaction
            from shop.work import mail

            with transaction.atomic():
                transaction.on_commit(lambda: show("committed"))
                try:
                    mail.enqueue("a")
                except DatabaseError:
                    show("failed")
        """)
        assert shown == [["failed"]]
