"""The catalog and the store, each with its own database and processes."""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager

from outbox.embedded import postgres_servers
from pytest_outbox import missing
from tests.faults.outages import SHORT_INTERVALS
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.relay_harness import RelayHarness
from tests.support.versions import MATRIX_POSTGRES
from tests.support.waiting import eventually

STORE = "tests.faults.recorded.store:store"


def client_programs(connection):
    """Return the directory of the pg_dump, pg_restore and psql that have the server's major version."""
    programs = MATRIX_POSTGRES or postgres_servers().get(f"postgres{connection.info.server_version // 10_000}")
    if programs is None or not os.access(programs / "pg_restore", os.X_OK):
        missing("no pg_restore for this server")
    return programs


class Service(RelayHarness):
    """A database, and a process that the test can kill and replace."""

    def __init__(self, database_url, redis_url, log=None):
        super().__init__(database_url, redis_url)
        self.log = log
        self.process = None

    def deploy(self, *command):
        if self.process:
            self.process.kill()
            self.process.wait()
        self.process = self.start(*command, log=self.log, CONSUMER_TAKEOVER_SECONDS="2", **SHORT_INTERVALS)

    def run(self, *command, exit_codes=(0,), **variables):
        """Run a command to its end, and return its standard output."""
        environment = os.environ | {"DATABASE_URL": self.database_url, "REDIS_URL": self.redis_url} | variables
        done = forkserver.run(
            [sys.executable, "-m", *command], cwd=ROOT, env=environment, capture_output=True, text=True
        )
        assert done.returncode in exit_codes, done.stdout + done.stderr
        return done.stdout

    def column(self, query):
        return {row[0] for row in self.db.execute(query)}

    def problems(self):
        """Return the codes of the problems in `outbox status`."""
        return {problem["code"] for problem in json.loads(self.run("outbox", "status", "--json"))["problems"]}


class Site:
    """A catalog whose relay is running, and a store whose worker is running."""

    def __init__(self, stack, new_database, redis_url, folder):
        self.catalog = stack.enter_context(Service(new_database("outbox"), redis_url, folder / "relay.log"))
        self.store = stack.enter_context(Service(new_database("consumer"), redis_url, folder / "worker.log"))
        self.store.db.execute("CREATE TABLE prices (id text PRIMARY KEY, cents int)")
        self.replace_relay()
        self.replace_worker()

    def replace_relay(self):
        self.catalog.deploy("outbox", "relay")

    def replace_worker(self, consumer=STORE):
        self.store.deploy("consumer", "run", consumer, "--concurrency=3")

    def catch_up(self):
        """Wait until the store has processed every event in the catalog's outbox."""
        recorded = self.catalog.column("SELECT event_id FROM outbox")

        def has_caught_up():
            for service in (self.catalog, self.store):
                assert service.process.poll() is None, service.log.read_text()
            return recorded <= self.store.column("SELECT event_id FROM processed_messages WHERE outcome <> 'waiting'")

        eventually(has_caught_up, 120, poll_seconds=0.2)

    def differences(self, source="SELECT id::text, cents FROM products"):
        """Catch up, and return the prices in the catalog and in the store for each key where they differ."""
        self.catch_up()
        original = dict(self.catalog.db.execute(source).fetchall())
        copy = dict(self.store.db.execute("SELECT id, cents FROM prices").fetchall())
        return {key: (original.get(key), copy.get(key)) for key, _ in original.items() ^ copy.items()}

    def reused_keys(self):
        return self.store.column("SELECT key FROM entity_versions WHERE reused_at IS NOT NULL")


class Writers:
    """The process of `tests.faults.recorded.writers`."""

    def __init__(self, stack, database_url, seed):
        self.outcomes = Counter()
        command = [sys.executable, "-m", "tests.faults.recorded.writers", str(seed)]
        environment = os.environ | {"DATABASE_URL": database_url}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._process = stack.enter_context(forkserver.Child(command, cwd=ROOT, env=environment, **pipes))
        stack.callback(self._process.kill)
        with self.writing(0):  # so that the first writes do not wait for the imports
            pass

    @contextmanager
    def writing(self, transactions=20, *, reloads=0):
        """Run `transactions` in each writer beside the block. None may fail, unless it conflicts with another."""
        print(transactions, reloads, file=self._process.stdin, flush=True)
        yield
        self.outcomes.update(json.loads(self._process.stdout.readline()))
        assert set(self.outcomes) <= {"committed", "rolled back", "conflicted"}, self.outcomes
