"""What a failed statement leaves in PostgreSQL's log, which by default has its text but not its bound parameters."""

import re
import subprocess
import sys
from base64 import b64encode
from contextlib import suppress

import psycopg
import pytest

from consumer import Consumer, Execute, Order, Reject
from outbox import Event, record
from outbox.errors import OutboxError
from outbox.postgres import schema
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application, processor
from tests.support.bank import ADD_NOTE, Bank, delivery
from tests.support.django_project import DjangoProject
from tests.support.drivers import EVERY_KIND, django_connection, run_on
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SECRET = "S3cr3t-S3cr3t"
_JSON = f'"{SECRET}"'.encode()
#: The forms in which the drivers and the ledger write that payload as a literal.
_FORMS = (SECRET, _JSON.hex(), b64encode(_JSON).decode())
_REFUSAL = "refused by the test"


class Site:
    """A migrated database on a server with the default logging."""

    def __init__(self, server, bank):
        self.bank = bank
        self.url = server.url
        self.port = server.port
        self.log = server.data_dir / "server.log"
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


@pytest.fixture
def site(own_postgres):
    server = own_postgres()
    schema.upgrade(server.url, "outbox")
    schema.upgrade(server.url, "consumer")
    with Bank(server.url) as bank:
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


def test_recorded_events_reach_the_server_log_only_if_the_client_binds(site):
    async def scenario(doing):
        with pytest.raises(Exception, match=_REFUSAL):
            await doing.record(Event(topic="bank", type="e", payload=SECRET))

    site.refuse("outbox")
    for kind in EVERY_KIND:
        run_on(kind, site.url, scenario)
        assert site.has_logged_secret() == kind.endswith(("psycopg2", "django")), kind

    options = {"host": "127.0.0.1", "port": site.port, "user": "postgres", "server_side_binding": True}
    with django_connection("postgresql", "postgres", options) as connection:
        connection.set_autocommit(False)
        with pytest.raises(psycopg.errors.RaiseException):
            record(connection, Event(topic="bank", type="e", payload=SECRET))
    assert not site.has_logged_secret()


def test_rows_of_a_recorded_table_stay_out_of_the_server_log(site):
    site.execute("INSERT INTO notes (body) VALUES (%s), (%s)", [SECRET, SECRET])
    site.execute("SELECT outbox_record_changes('notes', 'notes', 'note', ARRAY['body', 'author'])")
    site.refuse("outbox")
    with pytest.raises(psycopg.errors.RaiseException):
        site.execute("UPDATE notes SET author = 'another'")
    assert not site.has_logged_secret()

    command = [sys.executable, "-m", "outbox", "record-rows", "notes", "--yes"]
    subprocess.run(command, env={"DATABASE_URL": site.url}, capture_output=True, timeout=60)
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
