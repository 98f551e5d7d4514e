"""An event finds a Django connection as a request would: without the session state of the previous one."""

from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.signals import connection_created

from consumer import Consumer
from consumer.processing.lending.session_state import watch_thread
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.sql.text import parse
from tests.consumer.processing.application import Application, run

STATE = """
    SELECT current_setting('search_path'), current_setting('TimeZone'), current_setting('app.tenant', true),
        current_setting('default_transaction_isolation'), current_user, to_regclass('pg_temp.scratch')::text,
        (SELECT count(*) FROM pg_listening_channels()),
        (SELECT count(*) FROM pg_cursors WHERE is_holdable),
        (SELECT count(*) FROM pg_prepared_statements WHERE name = 'mine'),
        (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
"""
FUNCTIONS = """
    CREATE FUNCTION set_tenant(name text) RETURNS text RETURN set_config('app.tenant', name, false);
    CREATE PROCEDURE enter() LANGUAGE plpgsql AS $$ BEGIN PERFORM set_tenant('a'); END $$;
    CREATE FUNCTION set_path() RETURNS void LANGUAGE plpgsql AS $$ BEGIN -- for a
        SET search_path = a; END $$;
    CREATE FUNCTION harmless() RETURNS void LANGUAGE plpgsql AS $$ BEGIN
        SET LOCAL work_mem = '8MB'; PERFORM set_config('app.local', 'a', true); UPDATE notes
        SET body = body; END $$
"""
SET_PATH = "SET search_path = a, public"
RESET_IN_PLACE = [SET_PATH, "SELECT set_config('search_path', 'a', false)", "SELECT pg_advisory_lock(1)"]
NEED_CLOSING = [
    "SET app.tenant = 'a'",
    "SET ROLE pg_read_all_data",
    "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    "SELECT set_config('search' || '_path', 'a', false)",
    "CREATE TEMP TABLE scratch (n int)",
    "SELECT 1 INTO TEMPORARY scratch",
    "LISTEN news",
    "PREPARE mine AS SELECT 1",
    "DECLARE mine CURSOR WITH HOLD FOR SELECT 1",
    "DO $$ BEGIN SET search_path = a; END $$",
    "SELECT set_tenant('a')",
    "SELECT public.set_path()",
    "CALL enter()",
]
SET_NOTHING = [
    "UPDATE notes SET body = 'SET ROLE a'",
    "SET LOCAL search_path = a",
    "SELECT set_config('search_path', 'a', true)",
    "SELECT pg_advisory_xact_lock(1)",
    "CREATE TEMP TABLE scratch (n int) ON COMMIT DROP",
    "SELECT harmless()",
    "SELECT outbox_record('bank', 'noted', '{}')",
]


@pytest.fixture
def site(bank, django_database_url):
    bank.connection.execute(FUNCTIONS)
    connection.close()
    watch_thread().close_connections()  # an earlier test in this thread may have left a connection marked for closing
    return bank


def execute(statement, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone() if cursor.description else None


def new_consumer():
    return Consumer("bank", topics=["bank"], database="default")


def around_each(bank, consumer, handlers, alias="default", **options):
    """Run the handlers. Return the states and the server processes that events before and after each have found."""
    states = []
    processes = []

    def look(event):
        states.append(execute(STATE, alias))
        processes.append(execute("SELECT pg_backend_pid()", alias))

    sequence = [look]
    for handler in handlers:
        sequence += [handler, look]
    outcomes = run(bank, consumer, *sequence, **options)
    assert outcomes == ["applied"] * len(sequence), bank.failures
    return states, processes


def executing(statement):
    return lambda event: execute(statement) and None


@pytest.mark.long
def test_state_does_not_reach_the_next_event(site):
    statements = RESET_IN_PLACE + NEED_CLOSING
    states, _ = around_each(site, new_consumer(), map(executing, statements))
    assert dict(zip(statements, states[1:], strict=True)) == dict.fromkeys(statements, states[0])


@pytest.mark.long
def test_connection_is_kept_unless_only_closing_restores_it(site):
    states, processes = around_each(site, new_consumer(), map(executing, SET_NOTHING + RESET_IN_PLACE))
    assert len(set(states)) == len(set(processes)) == 1


@pytest.mark.long
@pytest.mark.parametrize("has_transaction", [False, True])
def test_state_does_not_reach_the_next_job(site, has_transaction):
    consumer = Consumer("bank", queues=["bank"], database="default")
    handlers = map(executing, [SET_PATH, "SELECT set_tenant('a')", "CREATE TEMP TABLE scratch (n int)"])
    states, _ = around_each(site, consumer, handlers, transaction=has_transaction)
    assert len(set(states)) == 1


@pytest.mark.long
def test_async_handler_callproc_and_driver_cursor(site):
    async def asynchronous(event):
        await sync_to_async(execute)(SET_PATH)

    def call_procedure(event):
        connection.cursor().callproc("set_tenant", ["a"])

    def use_driver(event):
        connection.connection.cursor().execute(SET_PATH)

    states, _ = around_each(site, new_consumer(), [asynchronous, call_procedure, use_driver])
    assert len(set(states)) == 1


@pytest.mark.long
def test_hook_has_its_handlers_settings_and_leaves_none(site):
    seen = []

    def set_before_hook(event):
        execute(SET_PATH)
        transaction.on_commit(lambda: seen.append(execute("SHOW search_path")))

    def set_in_hook(event):
        transaction.on_commit(lambda: execute(SET_PATH))

    def only_read_in_hook(event):
        transaction.on_commit(lambda: execute("SELECT 1"))

    states, processes = around_each(site, new_consumer(), [set_before_hook, set_in_hook, only_read_in_hook])
    assert seen == [("a, public",)]
    assert len(set(states)) == 1
    assert processes[-2] == processes[-1]


@pytest.mark.long
def test_deferred_trigger_has_the_handlers_settings(site):
    site.connection.execute("""
        CREATE TABLE paths (path text);
        CREATE FUNCTION note_path() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO paths VALUES (current_setting('search_path')); RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON notes INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note_path()
    """)
    around_each(site, new_consumer(), [executing("SET search_path = a, public; INSERT INTO notes (body) VALUES ('a')")])
    assert site.column("SELECT path FROM paths") == ["a, public"]


@pytest.mark.long
def test_failure_of_the_next_event_does_not_bring_a_setting_back(site):
    seen = []
    before = execute(STATE)
    handlers = executing(SET_PATH), lambda event: 1 / 0, lambda event: seen.append(execute(STATE))
    assert run(site, new_consumer(), *handlers) == ["applied", "retry", "applied"]
    assert seen == [before]


@pytest.mark.long
@pytest.mark.parametrize("is_next_prepared", [True, False], ids=["before_an_event", "before_a_batch_or_retry"])
def test_reset_that_fails_after_the_commit_does_not_fail_the_event(site, monkeypatch, is_next_prepared):
    if not is_next_prepared:
        monkeypatch.setattr(WorkerTransactions, "_opening", lambda *_: [])

    def try_setting(event):
        execute("INSERT INTO notes (body) VALUES ('a')")
        with suppress(DatabaseError), transaction.atomic():
            execute("SET max_connections = 1")  # its RESET is refused too

    assert run(site, new_consumer(), try_setting, lambda event: None) == ["applied", "applied"]
    assert site.column("SELECT body FROM notes") == ["a"]


@pytest.fixture
def prepared_connections(site):
    """An alias ``other``, and a receiver that gives each new connection a search path."""

    def prepare(connection, **_):
        connection.cursor().execute("SET search_path = site, public")

    connections.settings["other"] = dict(connection.settings_dict)
    connection_created.receivers, later = [], connection_created.receivers  # an application's come first
    connection_created.connect(prepare)
    connection_created.receivers += later
    yield
    connection_created.disconnect(prepare)
    connections["other"].close()
    del connections["other"], connections.settings["other"]


@pytest.mark.long
@pytest.mark.usefixtures("prepared_connections")
@pytest.mark.parametrize("alias", ["default", "other"])
def test_settings_of_a_new_connection_return(site, alias):
    handlers = [lambda event: None, lambda event: execute(SET_PATH, alias), lambda event: None]
    states, processes = around_each(site, new_consumer(), handlers, alias)
    assert {state[0] for state in states} == {"site, public"}
    assert processes[0] == processes[1] != processes[2] == processes[3]


@pytest.mark.long
def test_djangos_connection_beside_another_database(site):
    consumer = Application(site, "psycopg").consumer()
    states, _ = around_each(site, consumer, [executing(SET_PATH)])
    assert len(set(states)) == 1


@pytest.mark.long
def test_persistent_connection_keeps_its_state_as_between_requests(site, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 600)
    states, processes = around_each(site, new_consumer(), [executing(SET_PATH)])
    assert states[1][0] == "a, public"
    assert len(set(processes)) == 1


@pytest.mark.parametrize(
    "statement", ["INSERT INTO temp (n) VALUES (1)", "CREATE TABLE temperatures (n int)", "DECLARE c CURSOR FOR SELECT"]
)
def test_similar_statements_leave_no_state(statement):
    assert not parse(statement).has_other_session_state


@pytest.mark.parametrize(("statement", "settings"), [
    ("SET SESSION AUTHORIZATION tenant", ("session_authorization",)),
    ("RESET SESSION  AUTHORIZATION", ("session_authorization",)),
    ("SET SESSION SESSION AUTHORIZATION tenant", ("session_authorization",)),
    ("SET SESSION ROLE tenant", ("role",)),
    ("SET session_replication_role = replica", ("session_replication_role",)),
    ("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY", ()),
])  # fmt: skip
def test_session_keyword_is_told_from_a_settings_name(statement, settings):
    assert parse(statement).session_settings == settings
