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
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, LiteralString, NoReturn, TypeVar

import pytest

if TYPE_CHECKING:
    import psycopg
    import sqlalchemy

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


# --- public fixtures -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def outbox_prepare() -> Callable[[sqlalchemy.Engine], object]:
    """Override this fixture in your top-level conftest.py to create your own tables.

    Return a function such as ``Base.metadata.create_all``. It is called once, with a SQLAlchemy engine for the template
    from which test databases are cloned.
    """
    return lambda engine: None


@pytest.fixture
def outbox_database_url(
    request: pytest.FixtureRequest, outbox_postgres_url: str, _outbox_template: str
) -> Iterator[str]:
    """The psycopg URL of a per-test database with the outbox, consumer and `outbox_prepare` tables."""
    if "outbox_run" in request.fixturenames:  # another fixture may record events before that one is set up
        request.getfixturevalue("_outbox_test_clock")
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
def outbox_run(
    request: pytest.FixtureRequest,
    outbox_database_url: str,
    outbox_redis_url: str,
    outbox_key_prefix: str,
    _outbox_find_database: Callable[[str], str | None],
    _outbox_test_clock: None,
) -> Iterator[Callable[..., Counter[str]]]:
    """``outbox_run(*consumers)`` publishes recorded events and processes due ones with a real relay and worker.

    With ``follow=True``, it also delivers the events and jobs that handlers record, until none is left. It raises
    `AssertionError` if they never end. ``advance=timedelta(…)`` does the same while that much time passes for delayed
    events, delayed jobs and retries. Schedules add no jobs, because the outcome would depend on the time of day.

    It returns counts per outcome, such as ``{"applied": 2, "duplicate": 1}``. Settings other than the URLs, key prefix,
    concurrency and blocking time come from the environment. In an async test, call it without ``await``.
    During the test, `consumer.jobs.cancel_job` uses the same servers.

    The servers' clocks decide when jobs and retries are due. If the test has set another time, and that could change
    the outcome, the call issues a `RuntimeWarning`.
    """
    from concurrent.futures import ThreadPoolExecutor
    from contextvars import copy_context
    from unittest.mock import patch

    from consumer import Consumer
    from consumer.handlers.enqueueing import running_loop
    from consumer.testing.clocks import warn_about_test_clock
    from consumer.testing.conversation import Conversation
    from consumer.testing.delays import Delays
    from consumer.testing.events import check_advance
    from consumer.testing.servers import Servers

    is_flushed = partial(_is_flushed_by_django, request)
    servers = Servers(outbox_database_url, outbox_redis_url, outbox_key_prefix, _outbox_find_database, is_flushed)
    delays = Delays(servers)

    def run(*consumers: Consumer, follow: bool = False, advance: timedelta | None = None) -> Counter[str]:
        check_advance(advance)
        for consumer in consumers:
            if not isinstance(consumer, Consumer):
                raise TypeError(
                    "each argument must be a Consumer, as in outbox_run(a, b, advance=timedelta(minutes=15)), "
                    f"got {type(consumer).__name__}"
                )
            servers.add_database(consumer)
        warn_about_test_clock(servers, delays.advanced + (advance or timedelta(0)))
        conversation = Conversation(servers, delays, consumers)
        converse = partial(conversation.run, follow=follow, advance=advance)
        if running_loop():  # async handlers need their own event loop, and Django's ORM refuses to run inside one
            with ThreadPoolExecutor(1) as pool:
                pool.submit(copy_context().run, converse).result()
        else:
            converse()
        return conversation.outcomes

    with patch("consumer.jobs._overrides", servers.consumer_fields):
        yield run


def _is_flushed_by_django(request: pytest.FixtureRequest, alias: str) -> bool:
    """Return whether pytest-django empties a database after this test, which proves that it has no real data."""
    if "django_db_setup" not in request.fixturenames:  # without the plugin, the marker has no effect
        return False
    marker = request.node.get_closest_marker("django_db")
    options = marker.kwargs if marker else {}
    aliases = options.get("databases") or ["default"]
    is_transactional = options.get("transaction") or "transactional_db" in request.fixturenames
    return bool(is_transactional) and (aliases == "__all__" or alias in aliases)


@pytest.fixture
def _outbox_test_clock(outbox_postgres_url: str) -> Iterator[None]:
    """Give each delayed event the delay that it has by the test's clock, which may be frozen at another time."""
    from consumer.testing.clocks import keeping_delays

    with keeping_delays(outbox_postgres_url):
        yield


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


@pytest.fixture(scope="session")
def _outbox_find_database(outbox_postgres_url: str) -> Callable[[str], str | None]:
    """A function that returns the URL of a database by its name, if it was created on the server during this run."""
    import psycopg

    def names() -> set[str]:
        with psycopg.connect(outbox_postgres_url) as connection:
            return {name for (name,) in connection.execute("SELECT datname::text FROM pg_database")}

    existing = names()

    def find(name: str) -> str | None:
        if name in existing or name not in names():
            return None
        return _with_database(outbox_postgres_url, name)

    return find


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
