"""Temporary databases, a key prefix and child processes for one scenario.

Names are random, so demos can share servers with each other and with other applications.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote, urlencode

import psycopg
import redis
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import Engine, MetaData, NullPool, create_engine, make_url

from examples.wallet.payments import models as payment_models
from examples.wallet.wallets import models as wallet_models
from outbox.postgres.schema import Branch, upgrade
from outbox.settings import database_address, redis_address

ROOT = Path(__file__).resolve().parents[2]
WAIT_SECONDS = 120.0  #: timeout of each wait, long enough for a heavily loaded machine
_POLL_SECONDS = 0.02


class DemoError(Exception):
    """A wait timed out or a child process exited unexpectedly."""


@dataclass
class Process:
    """A child process and its captured output."""

    title: str
    popen: subprocess.Popen[bytes]
    out: IO[bytes]
    log: IO[bytes]

    def wait(self) -> int:
        """Wait for the process to exit. Return its status, or the negated number of the signal that killed it."""
        try:
            return self.popen.wait(WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            raise DemoError(f"{self.title} did not exit within {WAIT_SECONDS:.0f} s\n{self.log_tail()}") from None

    def stop(self) -> None:
        """Send SIGTERM and wait. Send SIGKILL after 10 seconds."""
        self.popen.terminate()
        try:
            self.popen.wait(10)
        except subprocess.TimeoutExpired:
            self.popen.kill()
            self.popen.wait()

    def output(self) -> str:
        """Return the standard output so far."""
        return _text(self.out)

    def log_tail(self) -> str:
        """Return the last lines of standard error."""
        return "\n".join(_text(self.log).splitlines()[-15:])


def _text(file: IO[bytes]) -> str:
    return os.pread(file.fileno(), 1_000_000, 0).decode(errors="replace")


@dataclass
class Database:
    """The database of one service."""

    url: str

    def engine(self) -> Engine:
        """Create an engine that keeps no connections, and so needs no cleanup."""
        url = make_url(self.url).set(drivername="postgresql+psycopg")
        return create_engine(url, poolclass=NullPool)

    def value(self, query: str, *parameters: object) -> Any:
        """Return the first column of the query's first row, or None if there are no rows."""
        with psycopg.connect(self.url) as connection:
            row = connection.execute(query.encode(), parameters).fetchone()
        return row[0] if row else None

    def execute(self, statements: str) -> None:
        """Run statements in one transaction."""
        with psycopg.connect(self.url) as connection:
            connection.execute(statements.encode())


@dataclass
class Sandbox:
    """The resources of one scenario. Create it with `open_sandbox`."""

    name: str
    payments: Database  # the producer's tables and the outbox
    wallets: Database  # the consumer's tables and the ledger
    redis_url: str
    valkey: Any  # redis.Redis, whose annotations mix sync and async return types
    _processes: list[Process] = field(default_factory=list)

    @property
    def prefix(self) -> str:
        """The prefix of the sandbox's Redis keys."""
        return f"{self.name}:"

    def environment(self, settings: dict[str, str]) -> dict[str, str]:
        """Return the environment for a child process, without inherited settings.

        Unless `settings` has a DATABASE_URL, the process uses the wallet service's database.
        """
        prefixes = ("OUTBOX_", "CONSUMER_", "DATABASE_URL", "REDIS_URL")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
        return inherited | {
            "DATABASE_URL": self.wallets.url,
            "REDIS_URL": self.redis_url,
            "OUTBOX_KEY_PREFIX": self.prefix,
            "CONSUMER_CLAIM_SECONDS": "1",
            "CONSUMER_CHECK_SECONDS": "0.1",
            "CONSUMER_BLOCK_SECONDS": "0.1",
            **settings,
        }

    def start(self, title: str, module: str, *arguments: str, **settings: str) -> Process:
        """Start ``python -m module arguments``. The process is stopped when the sandbox closes."""
        out = tempfile.TemporaryFile()  # noqa: SIM115 - closed with the sandbox
        log = tempfile.TemporaryFile()  # noqa: SIM115 - closed with the sandbox
        popen = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            cwd=ROOT,
            env=self.environment(settings),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=log,
        )
        process = Process(title, popen, out, log)
        self._processes.append(process)
        return process

    def wait_for(self, description: str, condition: Callable[[], object], *running: Process) -> None:
        """Poll until the condition is true.

        Raises:
            DemoError: The wait timed out, or one of the `running` processes exited.
        """
        deadline = time.monotonic() + WAIT_SECONDS
        while not condition():
            for process in running:
                if process.popen.poll() is not None:
                    raise DemoError(
                        f"{process.title} exited with status {process.popen.returncode}\n{process.log_tail()}"
                    )
            if time.monotonic() > deadline:
                logs = "".join(f"\n{process.title}: {process.log_tail()}" for process in running)
                raise DemoError(f"timed out after {WAIT_SECONDS:.0f} s waiting for {description}{logs}")
            time.sleep(_POLL_SECONDS)

    def key(self, topic: str) -> str:
        """Return the key of a topic's stream."""
        return f"{self.prefix}{{{topic}}}"

    def length(self, topic: str) -> int:
        """Count the entries in a topic's stream."""
        return int(self.valkey.xlen(self.key(topic)))

    def pending(self, topic: str, group: str) -> int:
        """Count the group's unacknowledged deliveries."""
        return int(self.valkey.xpending(self.key(topic), group)["pending"])

    def is_drained(self, topic: str, group: str) -> bool:
        """Return whether the group has read and acknowledged every entry."""
        try:
            last = self.valkey.xinfo_stream(self.key(topic))["last-generated-id"]
            groups = {found["name"]: found for found in self.valkey.xinfo_groups(self.key(topic))}
        except redis.ResponseError:  # no such stream yet
            return False
        found = groups.get(group)
        return found is not None and found["last-delivered-id"] == last and found["pending"] == 0


@contextmanager
def _open_database(server_url: str, name: str, branch: Branch, tables: MetaData) -> Iterator[Database]:
    """Yield a new database with a service's tables and one migration branch. Drop it on exit."""
    address = database_address(server_url)
    parameters = conninfo_to_dict(address)
    parameters.pop("dbname", None)
    query = urlencode(parameters, quote_via=quote)
    database = Database(f"postgresql:///{name}?{query}")  # a form that both libpq and SQLAlchemy accept
    try:
        with psycopg.connect(address, autocommit=True) as connection:
            connection.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
        tables.create_all(database.engine())
        upgrade(database.url, branch)
        yield database
    finally:
        with psycopg.connect(address, autocommit=True) as connection:
            connection.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))


@contextmanager
def open_sandbox(database_url: str, redis_url: str) -> Iterator[Sandbox]:
    """Yield a sandbox with a database for each service. On exit, stop its processes and delete its data."""
    name = f"wallet_demo_{secrets.token_hex(4)}"
    redis_url = redis_address(redis_url)
    with (
        _open_database(database_url, f"{name}_payments", "outbox", payment_models.Base.metadata) as payments,
        _open_database(database_url, f"{name}_wallets", "consumer", wallet_models.Base.metadata) as wallets,
        redis.Redis.from_url(redis_url, decode_responses=True) as valkey,
    ):
        sandbox = Sandbox(name=name, payments=payments, wallets=wallets, redis_url=redis_url, valkey=valkey)
        try:
            yield sandbox
        finally:
            for process in reversed(sandbox._processes):
                process.stop()
                process.out.close()
                process.log.close()
            valkey.connection_pool.disconnect()  # Ctrl-C may have left an unread reply on a connection
            for key in valkey.scan_iter(match=f"{sandbox.prefix}*", count=1000):
                valkey.unlink(key)
