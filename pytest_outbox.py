"""Pytest fixtures that provide real servers and a separate migrated database for each test.

This module is the ``pytest11`` entry point. It is outside the packages and imports them only when a fixture is used, so
it does not slow down unrelated test suites.

Servers come from DATABASE_URL and REDIS_URL if set, then from containers if OUTBOX_TEST_CONTAINERS=1 and an engine is
running, and otherwise from the wheels of the `testing` extra. They start on first use, once per pytest-xdist worker. If
a server is unavailable, the test is skipped, or fails if CI is set.

All names are random, so runs and workers can share a server. The fixtures never flush a server or modify a database
that they did not create.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import tempfile
import unittest
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, LiteralString, NoReturn, TypeVar

import pytest

if TYPE_CHECKING:
    import psycopg
    import sqlalchemy

    from consumer import Consumer
    from outbox.embedded import EmbeddedServer
    from outbox.testing import CapturedEvents

    _Server = TypeVar("_Server", bound=EmbeddedServer)
    _Connect = Callable[[], AbstractContextManager[psycopg.Connection[Any]]]

_T = TypeVar("_T")
_USED = pytest.StashKey[dict[str, str]]()  # "postgres" or "redis" -> product, version and origin
_LOOPBACK = "127.0.0.1"
_IMAGES = {"postgres": ("postgres:18", 5432), "redis": ("valkey/valkey:9", 6379)}
_CONTAINER_SECONDS = 60.0  # container startup timeout
_CONNECT_SECONDS = 10
_CLOCK_ERROR_SECONDS = 2.0  # the system reports its boot time in whole seconds
#: The waiting retries, and the times of jobs that have passed by only one of the test's clock and the server's.
_CLOCK_DEPENDENT: LiteralString = """
    SELECT 'the ' || option || ' of job ' || type
    FROM (SELECT type, headers FROM {outbox}.outbox UNION ALL SELECT type, headers FROM {outbox}.outbox_delayed) job,
        (VALUES ('run_at', %(run_at)s), ('expires', %(expires)s)) AS options (option, header)
    WHERE ((headers ->> header)::timestamptz <= %(now)s) <> ((headers ->> header)::timestamptz <= now())
    UNION
    SELECT 'a retry of consumer ' || consumer FROM {consumer}.message_failures
    WHERE reason = 'failed' AND next_attempt_at > now()
    ORDER BY 1
"""


# --- public fixtures -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def outbox_prepare() -> Callable[[sqlalchemy.Engine], object]:
    """Override this fixture in your top-level conftest.py to create your own tables.

    Return a function such as ``Base.metadata.create_all``. It is called once, with a SQLAlchemy engine for the template
    from which test databases are cloned.
    """
    return lambda engine: None


@pytest.fixture
def outbox_database_url(outbox_postgres_url: str, _outbox_template: str) -> Iterator[str]:
    """The psycopg URL of a per-test database with the outbox, consumer and `outbox_prepare` tables."""
    with new_database(outbox_postgres_url, template=_outbox_template) as url:
        yield url


@pytest.fixture
def outbox_engine(outbox_database_url: str) -> Iterator[sqlalchemy.Engine]:
    """A SQLAlchemy engine (over psycopg 3) on `outbox_database_url`."""
    engine = _engine(outbox_database_url)
    yield engine
    engine.dispose()


@pytest.fixture
def outbox_key_prefix(request: pytest.FixtureRequest) -> Iterator[str]:
    """A per-test key prefix (OUTBOX_KEY_PREFIX). Matching keys on `outbox_redis_url` are deleted afterwards."""
    unique = f"t{secrets.token_hex(4)}"
    url = request.getfixturevalue("outbox_redis_url") if "outbox_redis_url" in request.fixturenames else None
    yield f"{unique}:"
    if url is not None:
        _remove_keys(url, f"*{unique}*")


@pytest.fixture
def outbox_events(request: pytest.FixtureRequest) -> Iterator[CapturedEvents]:
    """The events that the test has committed so far (see `outbox.testing.capture`). Starts no server."""
    from outbox.testing import capture

    uses_database = "outbox_database_url" in request.fixturenames
    with capture(request.getfixturevalue("outbox_database_url") if uses_database else None) as events:
        yield events


@pytest.fixture
def outbox_run(outbox_database_url: str, outbox_redis_url: str, outbox_key_prefix: str) -> Callable[..., Counter[str]]:
    """``outbox_run(*consumers)`` publishes recorded events and processes due ones with a real relay and worker.

    It returns counts per outcome, such as ``{"applied": 2, "duplicate": 1}``. Call it again for events that become due
    later. Settings other than the URLs, key prefix and blocking time come from the environment. In an async test,
    call it without ``await``. Schedules add no jobs, because the outcome would depend on the clock.

    The servers' clocks decide what is due. If the test has set another time, and that could change the outcome, the
    call issues a `RuntimeWarning`.
    """

    def run(*consumers: Consumer) -> Counter[str]:
        from concurrent.futures import ThreadPoolExecutor
        from contextvars import copy_context

        from consumer.handlers.enqueueing import running_loop

        _warn_about_test_clock(outbox_database_url)
        if running_loop():  # async handlers need their own event loop, and Django's ORM refuses to run inside one
            with ThreadPoolExecutor(1) as pool:
                return pool.submit(copy_context().run, process, consumers).result()
        return process(consumers)

    def process(consumers: tuple[Consumer, ...]) -> Counter[str]:
        from unittest.mock import patch

        from consumer.settings import ConsumerSettings
        from consumer.worker import Worker
        from outbox.relay import Relay
        from outbox.settings import RelaySettings

        where: dict[str, Any] = {
            "database_url": outbox_database_url, "redis_url": outbox_redis_url, "key_prefix": outbox_key_prefix,
        }  # fmt: skip
        with closing(Relay(RelaySettings(**where, **_schema_field("OUTBOX_SCHEMA")))) as relay:
            relay.run_once()
        ended: Counter[str] = Counter()
        for consumer in consumers:
            # The stream has the test's events. "latest" would skip them, and "earliest" would wait for a relay.
            start = None if consumer.start in ("latest", "earliest") else consumer.start
            with patch.multiple(consumer, schedules=[], start=start):
                worker = Worker(
                    consumer, ConsumerSettings(**where, **_schema_field("CONSUMER_SCHEMA"), block_seconds=0.01)
                )
            with closing(worker), patch.object(consumer, "start", start):
                while counts := worker.run_once():
                    ended.update({str(outcome): number for outcome, number in counts.items()})
        return ended

    return run


def _schema_field(variable: str) -> dict[str, Any]:
    """Return the schema that the application's calls use, if it is stated. Django's setting may state it."""
    from outbox.settings.application import stated_schema

    name = stated_schema(variable)
    return {"schema_name": name} if name else {}


def _warn_about_test_clock(url: str) -> None:
    """Warn if the test has changed this process's time, and has recorded work that depends on the time."""
    import psutil
    import psycopg
    from psycopg import sql

    from consumer.ledger.admission import EXPIRES
    from outbox import clock
    from outbox.envelope.validation import RUN_AT
    from outbox.settings.application import configured_schema

    system_seconds = psutil.boot_time() + clock.since_boot()
    now = datetime.now(UTC)
    if abs(now.timestamp() - system_seconds) < _CLOCK_ERROR_SECONDS:
        return
    query = sql.SQL(_CLOCK_DEPENDENT).format(
        outbox=sql.Identifier(configured_schema("OUTBOX_SCHEMA")),
        consumer=sql.Identifier(configured_schema("CONSUMER_SCHEMA")),
    )
    with psycopg.connect(url) as connection:
        affected = [text for (text,) in connection.execute(query, {"now": now, "run_at": RUN_AT, "expires": EXPIRES})]
    if affected:
        warnings.warn(
            f"the test's time is {now:%Y-%m-%d %H:%M:%S} UTC, but the servers use the real time for "
            f"{', '.join(affected)}; use the real time in this test, or a Rehearsal, which does not wait",
            RuntimeWarning,
            stacklevel=3,
        )


# --- servers -------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def outbox_postgres_url(pytestconfig: pytest.Config) -> Iterator[str]:
    """The session's PostgreSQL URL, with a role that can create databases. Do not modify this database."""
    import psycopg

    from outbox.embedded import PostgresServer
    from outbox.settings import database_address

    with _server("postgres", "DATABASE_URL", PostgresServer, settings={"fsync": "off"}) as (origin, url):
        url = database_address(url)
        connect = partial(psycopg.connect, url, connect_timeout=_CONNECT_SECONDS)
        with _probe(origin, connect, psycopg.OperationalError) as connection:
            version = connection.info.parameter_status("server_version")
        pytestconfig.stash.setdefault(_USED, {})["postgres"] = f"PostgreSQL {version} {origin}"
        yield url


@pytest.fixture(scope="session")
def outbox_redis_url(pytestconfig: pytest.Config) -> Iterator[str]:
    """The session's Valkey or Redis URL. The server is shared, so prefix all keys with `outbox_key_prefix`."""
    from outbox.embedded import ValkeyServer
    from outbox.errors import TransportError
    from outbox.settings import redis_address

    with _server("redis", "REDIS_URL", ValkeyServer) as (origin, url):
        url = redis_address(url)
        product, version = _probe(origin, partial(_product, url), TransportError)
        pytestconfig.stash.setdefault(_USED, {})["redis"] = f"{product} {version} {origin}"
        yield url


@pytest.fixture(scope="session")
def _outbox_template(outbox_postgres_url: str, outbox_prepare: Callable[[sqlalchemy.Engine], object]) -> Iterator[str]:
    """The name of the migrated template database. Cloning requires that it has no open connections."""
    from psycopg.conninfo import conninfo_to_dict
    from psycopg.errors import ObjectInUse
    from sqlalchemy.pool import NullPool

    from outbox.postgres import schema
    from outbox.settings.application import configured_schema

    with new_database(outbox_postgres_url) as url:
        schema.upgrade(url, "outbox", schema=configured_schema("OUTBOX_SCHEMA"))
        schema.upgrade(url, "consumer", schema=configured_schema("CONSUMER_SCHEMA"))
        outbox_prepare(_engine(url, poolclass=NullPool))
        name = str(conninfo_to_dict(url)["dbname"])
        try:
            # A backend outlives its closed connection briefly. Cloning waits for it, but pg_stat_activity lists it.
            with new_database(outbox_postgres_url, template=name):
                pass
        except ObjectInUse:
            pytest.fail("outbox_prepare left a connection open: a database cannot be cloned while it has connections")
        yield name


@contextmanager
def new_database(server_url: str, *, template: str = "template0", connect: _Connect | None = None) -> Iterator[str]:
    """Create a temporary database and yield its URL.

    Args:
        connect: Provides an autocommit connection to the server. By default, each statement opens a new one.
    """
    import psycopg
    from psycopg import sql

    connect = connect or partial(psycopg.connect, server_url, autocommit=True)
    name = f"test_{secrets.token_hex(6)}"
    statement: LiteralString = "CREATE DATABASE {} TEMPLATE {}"
    with connect() as connection:
        # Copying files takes 40% less CPU time than the default strategy, but its checkpoints are slow with fsync.
        if connection.info.server_version >= 150_000 and connection.execute("SHOW fsync").fetchone() == ("off",):
            statement += " STRATEGY FILE_COPY"
        try:
            connection.execute(sql.SQL(statement).format(sql.Identifier(name), sql.Identifier(template)))
        except psycopg.errors.InsufficientPrivilege:
            role = connection.info.user
            pytest.fail(
                f"the role {role} of DATABASE_URL may not create a database for each test: it needs CREATEDB "
                "(or unset DATABASE_URL, and a server is started)",
                pytrace=False,
            )
    try:
        yield _with_database(server_url, name)
    finally:
        with connect() as connection:
            connection.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


def started(kind: type[_Server], **options: Any) -> _Server:
    """Start an `outbox.embedded` server. If its binary is missing, skip the test, or fail if CI is set."""
    from outbox.embedded import EmbeddedServerError

    try:
        server = kind(**options)
    except EmbeddedServerError as error:  # a missing binary; startup failures are never skipped
        missing(str(error))
    with _memory():
        return server.start()


def missing(reason: str) -> NoReturn:
    """Skip the test because a server is unavailable, or fail if CI is set."""
    if os.environ.get("CI", "").lower() not in ("", "0", "false"):
        pytest.fail(f"{reason} (CI is set, so the test fails instead of being skipped)", pytrace=False)
    pytest.skip(reason)


@contextmanager
def _server(name: str, variable: str, kind: type[EmbeddedServer], **options: Any) -> Iterator[tuple[str, str]]:
    """Yield the server's origin and URL."""
    with ExitStack() as stack:
        if url := os.environ.get(variable):
            yield variable, url
        elif _containers():
            yield "container", stack.enter_context(_container(name))
        else:
            yield "embedded", stack.enter_context(started(kind, **options)).url


def _probe(origin: str, ask: Callable[[], _T], error: type[Exception]) -> _T:
    """Return `ask()`, retrying only for containers, which may still be starting."""
    from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_fixed

    seconds = _CONTAINER_SECONDS if origin == "container" else 0
    try:
        return Retrying(
            stop=stop_after_delay(seconds), wait=wait_fixed(0.1), retry=retry_if_exception_type(error), reraise=True
        )(ask)
    except error as reason:
        missing(f"the server of {origin} cannot be reached: {' '.join(str(reason).split())}")


@contextmanager
def _memory() -> Iterator[None]:
    """Create temporary directories in /dev/shm if it has room, which makes cloning ten times as fast."""
    before, memory = tempfile.tempdir, Path("/dev/shm")
    if memory.is_dir() and os.access(memory, os.W_OK) and shutil.disk_usage(memory).free > 2 << 30:
        tempfile.tempdir = str(memory)
    try:
        yield
    finally:
        tempfile.tempdir = before


def _containers() -> bool:
    """Return whether containers are enabled and an engine is running."""
    if os.environ.get("OUTBOX_TEST_CONTAINERS") != "1":
        return False
    try:
        from docker import DockerClient  # type: ignore[import-untyped]  # no stubs in the wheel
        from docker.errors import DockerException  # type: ignore[import-untyped]
    except ImportError:
        missing("OUTBOX_TEST_CONTAINERS=1 needs testcontainers; run: pip install testcontainers")
    try:
        return bool(DockerClient.from_env().ping())
    except DockerException:
        return False


@contextmanager
def _container(name: str) -> Iterator[str]:
    """Start a container and yield its URL. The server may not be ready yet.

    A local engine publishes the port on loopback only. The loopback interface of any other engine is unreachable, so
    it publishes the port on all interfaces, and both servers require a random password.
    """
    from testcontainers.core.config import ConnectionMode
    from testcontainers.core.container import DockerContainer

    image, port = _IMAGES[name]
    wanted = DockerContainer(image)
    engine = wanted.get_docker_client()
    local = engine.get_connection_mode() == ConnectionMode.docker_host and engine.host() in ("localhost", _LOOPBACK)
    ports: dict[str, Any] = wanted.ports  # `with_bind_ports` does not accept an interface
    ports[str(port)] = (_LOOPBACK, None) if local else None
    password = secrets.token_hex(16)
    if name == "postgres":
        wanted.with_env("POSTGRES_PASSWORD", password)
        scheme, login, database = "postgresql", f"postgres:{password}@", "postgres"
    elif local:
        scheme, login, database = "redis", "", "0"
    else:
        wanted.with_command(f"valkey-server --requirepass {password}")
        scheme, login, database = "redis", f":{password}@", "0"
    with wanted as container:
        host = _LOOPBACK if local else container.get_container_host_ip()
        yield f"{scheme}://{login}{host}:{container.get_exposed_port(port)}/{database}"


def _with_database(url: str, name: str) -> str:
    """Return the URL of another database on the same server. Also accepts a ``key=value`` connection string."""
    from urllib.parse import quote, urlencode

    from psycopg.conninfo import conninfo_to_dict

    if "://" not in url:
        given = {key: value for key, value in conninfo_to_dict(url).items() if key != "dbname"}
        url = f"postgresql://?{urlencode(given, quote_via=quote)}"
    return re.sub("^(postgresql://[^/?]*)(/[^?]*)?", rf"\1/{name}", url)


def _engine(url: str, **options: Any) -> sqlalchemy.Engine:
    """Create an engine with a complete ``engine.url``, which application migrations need."""
    import sqlalchemy

    return sqlalchemy.create_engine(f"postgresql+psycopg{url.removeprefix('postgresql')}", **options)


def _product(url: str) -> tuple[str, str]:
    """Return the server's product name and version."""
    from outbox.transport.redis.connect import connect
    from outbox.transport.redis.servers import run_command

    with closing(connect(url, timeout_seconds=_CONNECT_SECONDS)) as servers:
        for server in servers.nodes().values():
            lines = run_command(server, "", (b"INFO", "server")).decode().splitlines()
            info = dict(line.split(":", 1) for line in lines if ":" in line)
            product = "valkey" if "valkey_version" in info else "redis"
            return product.title(), info[f"{product}_version"]
    raise AssertionError("a cluster has a server")


def _remove_keys(url: str, pattern: str) -> None:
    from outbox.transport.redis.connect import connect
    from outbox.transport.redis.servers import run_command

    with closing(connect(url, timeout_seconds=_CONNECT_SECONDS)) as servers:
        for server in servers.nodes().values():
            cursor: Any = b"0"
            while True:
                cursor, keys = run_command(server, "", (b"SCAN", cursor, "MATCH", pattern, "COUNT", 1000))
                server.run([(key, (b"UNLINK", key)) for key in keys])
                if cursor == b"0":
                    break


# --- the running test ----------------------------------------------------------------------------------------------

_running_test: str | None = None  # a random ID, read by outbox.test_runners.running_test


@contextmanager
def _new_test() -> Iterator[None]:
    global _running_test
    outer = _running_test
    _running_test = secrets.token_hex(16)
    try:
        yield
    finally:
        _running_test = outer


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol() -> Iterator[None]:
    with _new_test():
        yield


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Keep a `TestCase`'s idempotency keys apart from those of `setUpClass` and `setUpModule`, as unittest does."""
    is_test_case = isinstance(getattr(item, "instance", None), unittest.TestCase)
    with _new_test() if is_test_case else nullcontext():
        yield


# --- terminal summary ----------------------------------------------------------------------------------------------


def pytest_sessionfinish(session: pytest.Session) -> None:
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["outbox_servers"] = session.config.stash.get(_USED, {})


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Collect the server descriptions from a finished pytest-xdist worker."""
    if servers := getattr(node, "workeroutput", {}).get("outbox_servers"):
        node.config.stash.setdefault(_USED, {}).update(servers)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if used := config.stash.get(_USED, {}):
        terminalreporter.write_line(f"servers: {', '.join(used.values())}")
