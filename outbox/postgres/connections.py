"""PostgreSQL connections, response timeouts and the server version check."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

import psycopg
from psycopg.adapt import PyFormat
from psycopg.conninfo import conninfo_to_dict
from psycopg.types.hstore import register_hstore

from outbox.errors import SettingsError
from outbox.postgres.isolation import ReadCommittedCursor
from outbox.postgres.poolers import is_pooled
from outbox.settings import database_address, database_url
from outbox.settings.credentials import CredentialsUnavailable, source_of

if TYPE_CHECKING:
    import sqlalchemy

_T = TypeVar("_T")
_PREPARE_THRESHOLD: Final = 5
#: Total connection timeout for all hosts in a URL.
_CONNECT_SECONDS: Final = 10
#: Timeout for a cancel request, which a frozen server never answers.
_CANCEL_SECONDS: Final = 1.0
#: Detect a dead server within a minute. The URL can override these options.
_KEEPALIVE_OPTIONS: dict[str, Any] = {
    "keepalives_idle": 15,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
}


def connect(
    url: str, application: str, prepare_threshold: int | Literal["direct"] | None = None, **options: Any
) -> psycopg.Connection[Any]:
    """Open a psycopg connection that runs at READ COMMITTED and also works through a transaction pooler.

    Args:
        url: See `outbox.settings.database_address`.
        application: The ``application_name`` in ``pg_stat_activity``.
        prepare_threshold: Executions before a statement is prepared, or None for never. ``direct`` uses psycopg's
            default of 5, but never prepares through a pooler.
        options: Options of ``psycopg.connect``, and ``on_connect``, which is called before the first statement.
    """
    connection = _connect(url, application, prepare_threshold, **options)
    connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
    connection.cursor_factory = ReadCommittedCursor
    return connection


def _connect(
    url: str,
    application: str,
    prepare_threshold: int | Literal["direct"] | None = None,
    on_connect: Callable[[psycopg.Connection[Any]], object] | None = None,
    **options: Any,
) -> psycopg.Connection[Any]:
    address = database_address(url)
    given = conninfo_to_dict(address)
    # Divide the timeout among the hosts, to reach a new primary before the caller appears stalled.
    hosts = str(given.get("host") or given.get("hostaddr") or "").count(",") + 1
    defaults: dict[str, Any] = {"connect_timeout": max(2, _CONNECT_SECONDS // hosts)} | _KEEPALIVE_OPTIONS
    defaults = {name: value for name, value in defaults.items() if name not in given}
    direct = prepare_threshold == "direct"
    defaults |= {"application_name": application, "prepare_threshold": None if direct else prepare_threshold}
    connection = _connect_with_text(address, defaults | _current_login(url) | options)
    if on_connect:
        on_connect(connection)
    if direct:
        try:
            before, connection.autocommit = connection.autocommit, True
            connection.prepare_threshold = None if is_pooled(connection) else _PREPARE_THRESHOLD
            connection.autocommit = before
        except BaseException:
            connection.close()
            raise
    return connection


def _connect_with_text(address: str, options: dict[str, Any]) -> psycopg.Connection[Any]:
    """Connect with a client encoding in which psycopg decodes text. In ``SQL_ASCII``, it returns bytes.

    Other encodings are kept, because a handler may copy bytes in them.
    """
    connection = psycopg.connect(address, **options)
    if connection.info.parameter_status("client_encoding") != "SQL_ASCII":
        return connection
    connection.close()  # RESET ALL would undo a SET, but restores the options of the login
    options = options | {"client_encoding": "UTF8"}
    return psycopg.connect(address, **options)


def _current_login(url: str) -> dict[str, Any]:
    """Return the credentials of the URL's `CredentialSource`, if it has one."""
    source = source_of(url)
    if source is None:
        return {}
    try:
        reread = source.reread(lambda text: database_url.parse(text)[1]) or {}
        user, password = source.login(reread.get("user"), reread.get("password"))
    except CredentialsUnavailable as error:
        raise psycopg.OperationalError(str(error)) from None
    login = {"user": user, "password": password, "sslpassword": reread.get("sslpassword")}
    return {name: value for name, value in login.items() if value is not None}


def shut_down(fileno: int) -> None:
    """From any thread: disconnect a socket, which wakes the thread that waits for it. Its owner still closes it."""
    with socket.socket(fileno=os.dup(fileno)) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


@contextmanager
def response_timeout(connection: psycopg.Connection[Any], seconds: float, *, cancel: bool = False) -> Iterator[None]:
    """Abort the connection if the block takes longer than `seconds`.

    A frozen server keeps its connections open, so neither server-side nor TCP timeouts fire.

    Args:
        cancel: Also cancel the statement, which a server that is only slow would continue without its client. Use it
            only for reads: a commit that is cancelled while it waits for a synchronous standby becomes visible.

    Raises:
        psycopg.OperationalError: The block timed out. The connection is closed.
    """
    guard, timed_out, done = threading.Lock(), False, False

    def abort() -> None:
        nonlocal timed_out
        with guard:
            if not done:
                timed_out = True
                if cancel:
                    with suppress(psycopg.Error):
                        connection.cancel_safe(timeout=_CANCEL_SECONDS)
                shut_down(connection.fileno())

    timer = threading.Timer(seconds, abort)
    timer.daemon = True
    timer.start()
    try:
        yield
    except psycopg.Error as error:
        if timed_out:
            with guard:  # a cancellation ends the block while `abort` still uses the connection
                connection.close()
            raise psycopg.OperationalError(
                f"PostgreSQL did not respond within {seconds:g} s; it is hung or overloaded"
            ) from error
        raise
    finally:
        with guard:
            done = True
        timer.cancel()


def engine(
    url: str, application: str, connection: Mapping[str, Any] = MappingProxyType({}), **options: Any
) -> sqlalchemy.Engine:
    """Create an engine with the `connect` options in `connection`. Errors and logs omit parameters.

    Handlers run on it, so it keeps the server's default isolation level.
    """
    import sqlalchemy

    created = sqlalchemy.create_engine(
        "postgresql+psycopg://",
        creator=lambda: _connect(url, application, **connection),
        hide_parameters=True,
        **options,
    )
    # SQLAlchemy looks up hstore on the first connection, and then relies on a connect argument that `creator` bypasses.
    # Passing that argument on would hide the global psycopg adapters that the application registers after this call.
    types = created.dialect.create_connect_args(created.url)[1]["context"].types

    @sqlalchemy.event.listens_for(created, "connect")
    def adapt_hstore(raw: psycopg.Connection[Any], _record: object) -> None:
        if (info := types.get("hstore")) is None:
            return
        register_hstore(info, raw)
        for kind in (PyFormat.BINARY, PyFormat.TEXT):
            with suppress(psycopg.ProgrammingError):  # the application's own dumper of dictionaries takes precedence
                raw.adapters.register_dumper(dict, psycopg.adapters.get_dumper(dict, kind))

    return created


def read_separately(engine: sqlalchemy.Engine, read: Callable[[Any], _T]) -> _T:
    """Call `read` with a cursor of a new connection. The engine's pool may be exhausted, or another event loop's."""
    pool = engine.pool.recreate()
    try:
        with closing(pool.connect()) as connection:
            return read(connection.cursor())
    finally:
        pool.dispose()


#: Oldest and newest tested PostgreSQL major versions.
SUPPORTED_VERSIONS: Final = (14, 18)


def check_server(version: int) -> None:
    """Check that the PostgreSQL version is supported.

    Args:
        version: ``server_version_num``: 180001 is 18.1.

    Raises:
        SettingsError: The server is too old.
    """
    oldest, newest = SUPPORTED_VERSIONS
    if version < oldest * 10_000:
        raise SettingsError(
            f"DATABASE_URL: PostgreSQL {version // 10_000} is too old; upgrade it: {oldest} to {newest} are supported"
        )
