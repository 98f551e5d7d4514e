"""A dump is restored over the tables of a running relay and consumer."""

from __future__ import annotations

import os
import re
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

from consumer.ledger.checkpoints import Checkpoints
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import DatabaseUnavailable, SchemaError
from outbox.postgres import schema as schemas
from outbox.relay.loop import is_retryable
from pytest_outbox import missing, new_database, started
from tests.support.cached_postgres import CachedPostgres
from tests.support.relay_harness import RelayHarness, drain, ledger
from tests.support.restore import BINARIES
from tests.support.restores import TAKEOVER, check
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("restore_in_place")]

#: pg_restore drops the primary key of each partition separately, which PostgreSQL rejects.
INHERITED_KEY = re.compile(r"^ALTER TABLE ONLY \S+ DROP CONSTRAINT \w+_(\d+|default)_pkey;$", re.MULTILINE)
#: The errors that the manual calls harmless. Each leaves an object that is then dropped with its table.
HARMLESS = re.compile(
    r"ERROR:  cannot drop inherited constraint"
    r"|ERROR:  deadlock detected\n(?:(?!Command was:).*\n)*Command was: (?:DROP TRIGGER|ALTER TABLE .* DROP CONSTRAINT)"
)


class SingleDatabase:
    """An outbox and a consumer in one database."""

    def __init__(self, harness, programs, folder):
        self.harness, self.programs, self.dump = harness, programs, folder / "dump"

    def run(self, program, *arguments, **options):
        return subprocess.run([self.programs / program, *arguments], capture_output=True, text=True, **options)

    def back_up(self):
        self.run("pg_dump", "--format=custom", "--file", self.dump, self.harness.database_url, check=True)

    def restore(self, *options):
        """Run ``pg_restore --clean``, require that it reports only harmless errors, and return its messages."""
        messages = self.run("pg_restore", "--clean", *options, "--dbname", self.harness.database_url, self.dump).stderr
        if "ERROR" in HARMLESS.sub("", messages):
            pytest.fail(messages)  # pytest would shorten the message of an assertion
        return messages

    def script(self):
        """Return the output of ``pg_restore --clean``, without the statements that always fail and psql commands."""
        script = self.run("pg_restore", "--clean", "--file=-", self.dump, check=True).stdout
        return re.sub(r"(?m)^\\(un)?restrict .*", "", INHERITED_KEY.sub("", script))

    def psql(self, script, *options):
        script = f"SET check_function_bodies = false;\n{script}"  # a later part of a dump lacks the header that sets it
        done = self.run("psql", "-qX", "-vON_ERROR_STOP=1", "-f-", *options, self.harness.database_url, input=script)
        assert done.returncode == 0, done.stderr

    def worker(self):
        harness = self.harness
        settings = ConsumerSettings(
            database_url=harness.database_url,
            redis_url=harness.redis_url,
            takeover_seconds=TAKEOVER,
            block_seconds=0.001,
        )
        return Worker(ledger, settings)

    def is_applied(self):
        effects = self.harness.effects()
        assert set(effects.values()) <= {1}
        return set(effects) >= set(self.harness.outbox())


@pytest.fixture(scope="module")
def programs():
    programs = BINARIES.get(max(BINARIES, default=""))
    if programs is None or not os.access(programs / "pg_restore", os.X_OK):
        missing("no pg_restore here")
    return programs


@pytest.fixture(scope="module")
def new_site_database(programs):
    """A factory of migrated databases, on a server where only the current test uses transaction IDs and locks."""
    settings = {"fsync": "off", "shared_buffers": "16MB", "autovacuum": "off"}
    with started(CachedPostgres, binaries=programs, settings=settings) as server, new_database(server.url) as template:
        for branch in ("outbox", "consumer"):
            schemas.upgrade(template, branch)
        yield partial(new_database, server.url, template=conninfo_to_dict(template)["dbname"])


@pytest.fixture
def site(new_site_database, programs, own_valkey, tmp_path):
    with new_site_database() as url, RelayHarness(url, own_valkey().url) as harness:
        harness.make_tables()
        yield SingleDatabase(harness, programs, tmp_path)


@pytest.fixture
def running(site):
    """A relay and a worker that have applied events since the dump, which also holds unpublished ones."""
    relay, worker = site.harness.relay(), site.worker()
    site.harness.write(3)
    finish(site, relay, worker)
    site.harness.write(2)
    site.back_up()
    site.harness.write(2)
    finish(site, relay, worker)
    yield relay, worker
    worker.close()


def finish(site, relay, worker):
    eventually(lambda: (drain(relay), check(worker), site.is_applied())[2], ignoring=(DatabaseUnavailable,))


def writes(harness):
    """Return a value that changes when anything is written to PostgreSQL, published or acknowledged."""
    group = harness.redis.xinfo_groups(harness.key())[0]
    return harness.one("SELECT pg_snapshot_xmax(pg_current_snapshot())::text"), harness.length(), group["entries-read"]


def assert_waiting(site, relay, worker):
    before = writes(site.harness)
    for _ in range(2):
        with pytest.raises(psycopg.OperationalError, match="restore") as raised:
            drain(relay)
        assert is_retryable(raised.value)
        relay._on_failure(raised.value)
        with pytest.raises(DatabaseUnavailable, match="restore"):
            check(worker)
    assert writes(site.harness) == before


@pytest.mark.parametrize("mode", ["--verbose", "--jobs=2", "--single-transaction"])
def test_processes_continue_after_pg_restore(site, tmp_path, mode):
    harness, log = site.harness, tmp_path / "log"
    processes = [harness.start(log=log), harness.start(*harness.consumer, log=log, CONSUMER_TAKEOVER_SECONDS="2")]
    kept = harness.write(5)
    eventually(site.is_applied)
    site.back_up()
    harness.write(3)
    eventually(site.is_applied)
    if mode == "--single-transaction":
        site.psql(site.script(), mode)
    else:
        site.restore(mode)
    kept += harness.write(4)
    eventually(lambda: any(process.poll() is not None for process in processes) or site.is_applied())
    assert [process.poll() for process in processes] == [None, None], log.read_text()
    assert harness.outbox() == kept
    assert "Traceback" not in log.read_text()


@pytest.mark.parametrize("table", ["outbox", "processed_messages"])
def test_jobs_of_a_parallel_restore_do_not_deadlock(site, running, table):
    """One job locks a partition and stalls. It needs the parent for its first row, while the other job runs ahead."""
    harness = site.harness
    query = sql.SQL("SELECT min(tableoid::regclass::text), count(*) FROM {}").format(sql.Identifier(table))
    partition, rows = harness.db.execute(query).fetchone()
    site.back_up()
    harness.db.execute(f"""
        CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(2); RETURN NULL; END';
        CREATE FUNCTION add_stall() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
            IF EXISTS (SELECT FROM pg_event_trigger_ddl_commands() WHERE object_identity = 'public.{partition}') THEN
                CREATE TRIGGER stall AFTER TRUNCATE ON public.{partition} EXECUTE FUNCTION public.stall();
            END IF;
        END $$;
        CREATE EVENT TRIGGER add_stall ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION add_stall()
    """)
    site.restore("--jobs=2")
    assert harness.db.execute(query).fetchone() == (partition, rows)


def test_restore_is_complete_after_a_deadlock_with_a_reader(site, running):
    """DROP TRIGGER locks the partitions before their parent, and every query does the opposite."""
    harness, url = site.harness, site.harness.database_url
    site.back_up()
    before = site.script()
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with psycopg.connect(url, autocommit=True) as reader, ThreadPoolExecutor() as pool, psycopg.connect(url) as gate:
        reader.execute("SET deadlock_timeout = '1h'")  # so that PostgreSQL cancels the restore's statement
        gate.execute("LOCK TABLE outbox_default IN ACCESS SHARE MODE")
        restore = pool.submit(site.restore)
        eventually(lambda: harness.one(waiting) == 1)
        pool.submit(reader.execute, "SELECT FROM outbox")
        eventually(lambda: harness.one(waiting) == 2)
        gate.rollback()
        assert "deadlock detected" in restore.result()
    site.back_up()
    assert site.script() == before
    finish(site, *running)


def test_nothing_is_written_at_any_stage_of_a_restore(site, running):
    stages = (
        r"DROP TABLE public\.outbox;",
        r"CREATE TABLE public\.outbox_batch ",
        r"ALTER TABLE ONLY public\.outbox ATTACH",
        r"COPY public\.outbox_default ",
        r"COPY public\.outbox_stream ",
        r"ALTER TABLE ONLY public\.consumer_checkpoints\n +ADD",
        r"ALTER INDEX public\.outbox_pkey ATTACH",
    )
    script = site.script()
    for stage in stages:
        end = re.search(stage, script).start()
        site.psql(script[:end])
        script = script[end:]
        assert_waiting(site, *running)
    site.psql(script)
    site.harness.write(2)
    finish(site, *running)
    assert len(site.harness.outbox()) == 7


@pytest.mark.parametrize("stage", ["COPY public.consumer_checkpoints ", "COPY public.outbox_batch "])
def test_processes_that_slept_through_the_drops_wait(site, running, stage):
    """No statement fails, because every table exists again."""
    relay, worker = running
    relay._partitions.timer.reset(3600)
    relay._lease._timer.reset(3600)
    first, start, rest = site.script().partition(stage)
    site.psql(first)
    assert_waiting(site, relay, worker)
    site.psql(start + rest)
    finish(site, relay, worker)


def test_processes_wait_until_pg_restore_has_disconnected(site, running):
    with psycopg.connect(site.harness.database_url, application_name="pg_restore"):
        finish(site, *running)  # it restores another schema
        site.psql(site.script())
        running[0]._partitions.timer.reset(3600)
        running[0]._lease._timer.reset(3600)
        assert running[0].run_once().standing_by
        running[0]._context.disconnect()
        assert_waiting(site, *running)
    eventually(lambda: drain(running[0]), ignoring=(psycopg.OperationalError,))
    finish(site, *running)


def test_relay_waits_for_the_grants_that_the_dump_omits(site):
    harness, grant = site.harness, "GRANT ALL ON ALL TABLES IN SCHEMA public TO relay"
    site.back_up()
    harness.db.execute(f"CREATE ROLE relay; {grant}")
    relay = harness.relay(database_url=f"{harness.database_url}?options=-crole%3Drelay")
    drain(relay)
    site.psql(site.script())
    harness.write(2)
    for _ in range(2):
        with pytest.raises(psycopg.OperationalError, match="permission denied"):
            drain(relay)
        relay._context.disconnect()
    harness.db.execute(grant)
    drain(relay)
    assert harness.ids() == harness.outbox()


def test_dump_of_an_older_revision_names_the_remedy(site, running):
    site.psql(site.script())
    site.harness.db.execute("UPDATE public.outbox_schema_version SET version_num = 'outbox_0009'")
    running[0]._context.disconnect()
    with pytest.raises(SchemaError, match="run: outbox migrate"):
        running[0].run_once()


def test_outcome_that_a_restore_removed_before_its_checkpoint_is_applied_again(site, monkeypatch):
    """The dump has the worker's latest checkpoint, and the server is the same."""
    relay, worker, advance = site.harness.relay(), site.worker(), Checkpoints.advance
    ids = site.harness.write(1)
    finish(site, relay, worker)
    pending = "SELECT count(*) FROM consumer_gaps WHERE state = 'pending'"
    eventually(lambda: (drain(relay), check(worker), not site.harness.one(pending))[2])
    ids += site.harness.write(1)
    drain(relay)
    site.back_up()

    def restore_first(*arguments):
        monkeypatch.setattr(Checkpoints, "advance", advance)
        site.psql(site.script())
        return advance(*arguments)

    monkeypatch.setattr(Checkpoints, "advance", restore_first)
    assert worker.run_once() == {"applied": 1}
    assert site.harness.one(pending) == 1
    finish(site, relay, worker)
    worker.close()
    assert site.harness.effects() == Counter(ids)
