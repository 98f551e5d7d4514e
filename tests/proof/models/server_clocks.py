"""A sandbox in which the wall clocks of PostgreSQL and Redis can be moved independently.

Redis runs under libfaketime. PostgreSQL cannot, because its timeouts would never expire: libfaketime shows the real
time to a signal handler that interrupts ``epoll_wait``. The sandbox's database has its own time functions instead.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import psycopg

from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema as schemas
from pytest_outbox import started
from tests.proof.models.sandbox import Sandbox
from tests.support.bouncer import Bouncer
from tests.support.clocks import skewed_clock

#: PostgreSQL's time functions, with their volatility.
_FUNCTIONS = {
    "now": "STABLE",
    "transaction_timestamp": "STABLE",
    "statement_timestamp": "STABLE",
    "clock_timestamp": "VOLATILE",
}
#: Adds the offset that applied at the real time, so that ``now()`` stays constant within a transaction.
_SHIFTED_FUNCTION = """
    ALTER FUNCTION pg_catalog.{name} RENAME TO real_{name};
    CREATE FUNCTION pg_catalog.{name}() RETURNS timestamptz {volatility} LANGUAGE plpgsql AS $$
        DECLARE instant timestamptz := real_{name}();
        BEGIN
            RETURN instant + interval '1 second' * coalesce(
                (SELECT seconds FROM public.clock_offsets WHERE since <= instant ORDER BY since DESC LIMIT 1), 0);
        END $$
"""


class ServerClock:
    """A clock that runs at an offset from the real time.

    Args:
        apply: Gives the server a new offset, in seconds.
    """

    def __init__(self, apply: Callable[[int], object]) -> None:
        self._apply = apply
        self._offset = 0

    @property
    def now(self) -> float:
        """Seconds since the Unix epoch."""
        return time.time() + self._offset

    def move(self, seconds: int) -> None:
        self._offset += seconds
        self._apply(self._offset)


class ClockedSandbox(Sandbox):
    """A sandbox with its own Redis server.

    Args:
        offset_file: The file from which that server reads its clock's offset.
    """

    def __init__(
        self,
        postgres: PostgresServer,
        bouncer: Bouncer | None,
        valkey: ValkeyServer,
        offset_file: Path,
        prepare: Callable[[str], object],
    ) -> None:
        super().__init__(postgres, bouncer, valkey, "template0", _create_tables)
        prepare(self.url("template"))
        self._offset_file = offset_file

    def redis_clock(self) -> ServerClock:
        return ServerClock(lambda seconds: _write_offset(self._offset_file, seconds))

    @staticmethod
    def database_clock(connection: psycopg.Connection[Any]) -> ServerClock:
        statement = "INSERT INTO clock_offsets VALUES (real_clock_timestamp(), %s)"
        return ServerClock(lambda seconds: connection.execute(statement, (seconds,)))


def _create_tables(database_url: str) -> None:
    """Replace the time functions first, because a column's default keeps the function with which it was created."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE clock_offsets (since timestamptz PRIMARY KEY, seconds integer)")
        for name, volatility in _FUNCTIONS.items():
            connection.execute(_SHIFTED_FUNCTION.format(name=name, volatility=volatility))
    for side in ("outbox", "consumer"):
        schemas.upgrade(database_url, side)


def _write_offset(file: Path, seconds: int) -> None:
    written = file.with_suffix(".new")
    written.write_text(f"{seconds:+}")
    written.chmod(0o644)  # the server may run as another user
    written.replace(file)


@contextmanager
def clocked_sandbox(
    postgres: PostgresServer, bouncer: Bouncer | None, prepare: Callable[[str], object]
) -> Iterator[ClockedSandbox]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.chmod(0o755)
        offset_file = folder / "offset"
        _write_offset(offset_file, 0)
        environment = skewed_clock("+0") | {"FAKETIME_TIMESTAMP_FILE": str(offset_file), "FAKETIME_NO_CACHE": "1"}
        del environment["FAKETIME"]  # it would override the file
        with mock.patch.dict(os.environ, environment):
            valkey = stack.enter_context(started(ValkeyServer))
        yield stack.enter_context(closing(ClockedSandbox(postgres, bouncer, valkey, offset_file, prepare)))
