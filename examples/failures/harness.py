"""Temporary servers, databases and child processes for the scenarios."""

from __future__ import annotations

import multiprocessing
import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from examples.failures.system import EFFECT, WAIT_SECONDS, PaymentSystem, ScenarioError
from outbox.embedded import PostgresServer, ValkeyServer, redis_servers
from outbox.postgres import schema as schemas

_PROCESSES = multiprocessing.get_context("forkserver")  # starts fast, and inherits no connection and no thread
_PROCESSES.set_forkserver_preload([__name__])
_TEMPLATE = "failures_template"


@dataclass(frozen=True, eq=False)
class Scenario:
    """A failure, and the two implementations that are exposed to it.

    Attributes:
        name: The value for ``--only``.
        title: A description of the failure.
        naive, outbox: Functions that inject the failure and return the outcome.
        naive_expected, outbox_expected: The expected outcome, or a mapping by server with the default under "else".
    """

    name: str
    title: str
    naive: Callable[[Sandbox], str]
    naive_expected: str | Mapping[str, str]
    outbox: Callable[[Sandbox], str]
    outbox_expected: str | Mapping[str, str]


class Sandbox:
    """The database, servers and processes of one run of a scenario. All are removed afterwards."""

    def __init__(self, server: str, program: Path, harness: Harness, stack: ExitStack) -> None:
        self.server = server
        self._program, self._harness, self._stack = program, harness, stack
        self._database_url = stack.enter_context(harness.open_database(_TEMPLATE))

    def start(self, **settings: str) -> ValkeyServer:
        """Start a Redis or Valkey server. Setting names use ``_`` in place of ``-``."""
        config = {name.replace("_", "-"): value for name, value in settings.items()}
        config["hz"] = "100"  # ten times the default, for a faster shutdown
        return self._stack.enter_context(ValkeyServer(program=self._program, settings=config))

    def system_on(self, server: ValkeyServer) -> PaymentSystem:
        """Return a payment system that uses `server`."""
        return PaymentSystem(self._database_url, server.url)

    @cached_property
    def system(self) -> PaymentSystem:
        """A payment system on a server with default settings."""
        return self.system_on(self.start())

    def copy_database(self, system: PaymentSystem) -> PaymentSystem:
        """Return a system with a copy of the database and the same Redis. The original must be unused."""
        original = str(conninfo_to_dict(system.database_url)["dbname"])
        return replace(system, database_url=self._stack.enter_context(self._harness.open_database(original)))

    def run(self, target: Callable[..., None], *arguments: object) -> BaseProcess:
        """Start a process that runs a function."""
        process = _PROCESSES.Process(target=_run, args=(target, *arguments), daemon=True)
        process.start()
        self._stack.callback(process.kill)
        return process

    def run_until_killed(self, target: Callable[..., None], *arguments: object) -> None:
        """Run a function in a child process and verify that SIGKILL terminates it."""
        expect_exit(self.run(target, *arguments), -signal.SIGKILL)


def _run(target: Callable[..., None], *arguments: object) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and kills its children
    target(*arguments)


def crash() -> None:
    """Kill this process without any cleanup."""
    os.kill(os.getpid(), signal.SIGKILL)


def expect_exit(process: BaseProcess, status: int = 0) -> None:
    """Wait for a process to exit and verify its status."""
    process.join(WAIT_SECONDS)
    if process.exitcode != status:
        raise ScenarioError(f"{process.name} exited with status {process.exitcode} instead of {status}")


class Harness:
    """Creates sandboxes from a migrated template database."""

    def __init__(self, postgres_url: str) -> None:
        self._postgres_url = postgres_url
        self.programs = redis_servers()

    @contextmanager
    def open_sandbox(self, server: str) -> Iterator[Sandbox]:
        """Yield a sandbox for a server version, such as ``valkey9`` or ``redis8``."""
        with ExitStack() as stack:
            yield Sandbox(server, self.programs[server], self, stack)

    @contextmanager
    def open_database(self, template: str) -> Iterator[str]:
        """Yield the URL of a temporary copy of a database."""
        name = f"failures_{secrets.token_hex(4)}"
        self._administer("CREATE DATABASE {} TEMPLATE {}", name, template)
        try:
            yield make_conninfo(self._postgres_url, dbname=name)
        finally:
            self._administer("DROP DATABASE {} WITH (FORCE)", name)

    def prepare(self) -> None:
        """Create the template database."""
        self._administer("CREATE DATABASE {}", _TEMPLATE)
        url = make_conninfo(self._postgres_url, dbname=_TEMPLATE)
        schemas.upgrade(url, "outbox")
        schemas.upgrade(url, "consumer")
        with psycopg.connect(url) as connection:
            connection.execute(EFFECT)

    def _administer(self, statement: Any, *names: str) -> None:
        with psycopg.connect(self._postgres_url, autocommit=True) as connection:
            connection.execute(sql.SQL(statement).format(*map(sql.Identifier, names)))


@contextmanager
def open_harness() -> Iterator[Harness]:
    """Start PostgreSQL without fsync, in memory if possible. No scenario depends on its durability."""
    before, memory = tempfile.tempdir, Path("/dev/shm")
    if memory.is_dir() and os.access(memory, os.W_OK) and shutil.disk_usage(memory).free > 1 << 30:
        tempfile.tempdir = str(memory)
    try:
        postgres = PostgresServer(settings={"fsync": "off"}).start()
    finally:
        tempfile.tempdir = before
    with postgres:
        harness = Harness(postgres.url)
        harness.prepare()
        yield harness
