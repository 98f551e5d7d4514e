"""An entry of Django's ``DATABASES`` as the consumer's database.

The event's transaction is on the connection of the worker's thread, which the worker takes away from Django. During a
call, Django gets a view of it, and believes that it is in autocommit mode. Between calls, Django has no connection, so
application code such as a span processor opens another, and cannot reach the event's transaction.
"""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionDoesNotExist
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from consumer.handlers import Registered
from consumer.processing.aio.event_loop import is_on_loop
from consumer.processing.django_support.atomic import OuterBlocks, is_atomic_wrapped, replaced_attributes
from consumer.processing.django_support.requests import RequestCycle, closes_after_request, run_with_connections
from consumer.processing.django_support.thread import serve_async_orm
from consumer.processing.lending.adapters import django_locks, django_spares
from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.cursor import LentCursor
from consumer.processing.lending.database import Database, Scope
from consumer.processing.lending.drivers import DRIVERS, Driver, Sqlite
from consumer.processing.lending.hook_state import AttributeHistory
from consumer.processing.lending.loan import Hook, Loan
from consumer.processing.lending.other_connections import MAY_WAIT, lock_timeout
from consumer.processing.sql.text import parse
from outbox.envelope import Envelope
from outbox.errors import SettingsError
from outbox.postgres.connections import connect
from outbox.settings import address_from_environment, database_address
from outbox.settings.credentials import ConnectionUrl, CredentialSource, source_of
from outbox.settings.values import clean

_LIBPQ_OPTIONS = frozenset(option.keyword.decode() for option in psycopg.pq.Conninfo.parse(b""))
_is_separate_on_loop: ContextVar[bool] = ContextVar("is_separate_on_loop", default=False)


class DjangoDatabase(Database):
    serves_async_handlers = True

    def __init__(self, alias: str) -> None:
        self._alias = alias
        try:
            wrapper: Any = connections[alias]
        except (ConnectionDoesNotExist, ImproperlyConfigured) as error:
            raise SettingsError(f"database: cannot use Django's database {alias!r}: {error}") from None
        if wrapper.vendor not in ("postgresql", "sqlite"):
            raise SettingsError(f"database: Django's database {alias!r} is not PostgreSQL; check its ENGINE")
        self._driver_class = Sqlite if wrapper.vendor == "sqlite" else DRIVERS[wrapper.Database.__name__, False]
        self.closes_after_request = closes_after_request(wrapper)

    def url(self) -> str:
        if self._driver_class is Sqlite:
            raise SettingsError("database: must be PostgreSQL; only a Rehearsal can use SQLite")
        wrapper = connections[self._alias]
        options = {name: value for name, value in wrapper.get_connection_params().items() if name in _LIBPQ_OPTIONS}
        url = make_conninfo(**options)
        role = wrapper.settings_dict["OPTIONS"].get("assume_role")
        source = CredentialSource(
            "DATABASE_URL",
            callback=_password_callback(options.get("user")),
            provider=lambda: connections[self._alias].get_connection_params(),
        )
        url = ConnectionUrl.of(url, source)
        return _with_role(url, role) if role else url

    def check_out(self) -> Driver:
        wrapper: Any = connections[self._alias]
        with self._driver_class.watch_class(wrapper.connection):
            wrapper.close_if_health_check_failed()
        is_reused = wrapper.connection is not None
        wrapper.ensure_connection()
        if wrapper.in_atomic_block or self._driver_class is Sqlite:  # another connection would lack the test's data
            driver = self._driver_class(wrapper.connection, lambda _discard: None)
        else:
            driver = self._take(wrapper)
        driver.is_reused = is_reused
        driver.is_in_test = wrapper.in_atomic_block
        return driver

    def _take(self, wrapper: Any) -> Driver:
        """Remove the connection from `wrapper` until the driver is released."""
        taken = {"connection": wrapper.connection, "autocommit": wrapper.autocommit, "close_at": wrapper.close_at}

        def release(discard: bool) -> None:
            with suppress(Error):
                wrapper.close()  # the other connection, if application code has opened one
            _reset_extension(wrapper)
            vars(wrapper).update(taken)
            if discard:
                with suppress(Error):
                    driver.native.close()  # so that a pool does not reuse it
                    wrapper.close()
            elif wrapper.autocommit:
                driver.native.autocommit = True

        driver = self._driver_class(wrapper.connection, release)
        wrapper.connection = None
        try:
            _reset_extension(wrapper)
            if wrapper.autocommit:
                driver.native.autocommit = False
        except BaseException:
            release(True)
            raise
        return driver

    def log_in(self) -> None:
        wrapper: Any = connections[self._alias]
        if pool := getattr(wrapper, "pool", None):  # psycopg's, which keeps the parameters that it was created with
            pool.connection_class.connect(pool.conninfo, **pool.kwargs).close()
        else:
            wrapper.get_new_connection(wrapper.get_connection_params()).close()

    def lend(self, loan: Loan) -> Scope:
        return _DjangoScope(connections[self._alias], loan)

    def request(self) -> AbstractContextManager[object]:
        return django_locks.without_transaction()

    def end_fetch(self) -> None:
        with suppress(Error), RequestCycle():
            pass


class _View(LentConnection):
    @property
    def driver_connection(self) -> _View:
        """A backend that uses SQLAlchemy's pool sets autocommit here."""
        return self


class _DjangoScope(Scope):
    def __init__(self, wrapper: Any, loan: Loan) -> None:
        self.session = wrapper
        self.loan = loan
        self._view = _View(loan, autocommit=wrapper.settings_dict["AUTOCOMMIT"])
        self._history = AttributeHistory(wrapper, _is_extension_state)
        self._outer = OuterBlocks() if is_atomic_wrapped() else None
        self._leave_hook: Hook | None = None

    def __enter__(self) -> None:
        wrapper = self.session
        if wrapper.connection not in (None, self.loan.driver.connection):  # it was used since the last call
            _reset_extension(wrapper)
        if self._outer:
            self._outer.enter([wrapper.alias])
        replaced = {
            "connection": self._view, "autocommit": self._view.autocommit, "in_atomic_block": False,
            "needs_rollback": False, "savepoint_ids": [], "atomic_blocks": [], "run_on_commit": [],
            "run_commit_hooks_on_set_autocommit_on": False, "close": self._close, "connect": self._connect,
            "create_cursor": partial(self._create_cursor, wrapper.create_cursor),
            "on_commit": partial(self._on_commit, wrapper.on_commit),
            "run_and_clear_commit_hooks": self._defer_commit_hooks,
        }  # fmt: skip
        self._replaced = list(replaced)
        self._original = {name: vars(wrapper)[name] for name in replaced & vars(wrapper).keys()}
        vars(wrapper).update(replaced)
        wrapper.inc_thread_sharing()  # for the async ORM

    def __exit__(self, kind: object, error: object, *_: object) -> None:
        wrapper = self.session
        try:
            self.loan.end()
        finally:
            open_blocks = wrapper.atomic_blocks
            wrapper.dec_thread_sharing()
            _reset_extension(wrapper)
            attributes = vars(wrapper)
            for name in self._replaced:
                del attributes[name]
            attributes.update(self._original)
            if self._outer:
                self._outer.end_call(open_blocks, error, is_doomed=self.loan.failure is not None)
            if self._leave_hook:
                self.loan.hooks.insert(0, self._leave_hook)

    def open_session(self, handler: Registered) -> Any:
        return self.session

    def commit_session(self) -> None:
        """Prepare the exit of the outer blocks. Cache keys may depend on a tenant that ``around`` is about to reset."""
        outer = self._outer
        if outer is None or self._leave_hook:
            return
        state = _extension_state(self.session)

        def leave() -> None:
            with replaced_attributes(self.session, state):
                _reset_extension(self.session)
                outer.leave(committed=True)

        self._leave_hook = Hook(leave, needs_loop=False)

    def watch_locks(self, job: Envelope) -> AbstractContextManager[object]:
        return django_locks.in_transaction(self.loan, job)

    async def run_async(self, call: Callable[[], Awaitable[object]]) -> object:
        return await run_with_connections({self.session.alias: self.session}, call)

    def wait_for_async(self, wait: Callable[[], object]) -> object:
        if self._outer:
            return serve_async_orm(wait)
        return wait()

    def separate(self) -> AbstractContextManager[object]:
        if is_on_loop():
            return _separate_on_loop()
        return _other_connection(self.session.alias, self._outer)

    def close(self, *, committed: bool | None) -> None:
        self._history.finish()
        if committed and self.loan.hooks:
            _reset_extension(self.session)
        if self._outer:
            self._outer.leave(committed=committed)

    def _close(self) -> None:
        """Replaces ``close()``, which worker code reaches through ``close_old_connections()``."""
        self._view.rollback()
        self.session.run_on_commit = []
        self.session.needs_rollback = self.session.in_atomic_block

    def _connect(self) -> None:
        """Replaces ``connect()``. django-tenants sets the connection to None after closing it."""
        self._close()
        self.session.connection = self._view

    def _create_cursor(self, create: Callable[..., Any], name: str | None = None) -> Any:
        if _is_separate_on_loop.get():
            raise self.loan.fail(
                "Django's async ORM runs in another thread, where separate_transaction() would have no effect: use it "
                "in a function that you call with sync_to_async"
            )
        cursor = create(name)  # on psycopg 3, Django creates named cursors without the connection's method
        if isinstance(cursor, LentCursor):
            return cursor
        cursor._conn = self.loan.driver.connection  # otherwise the view would see each statement twice
        return LentCursor(self._view, cursor, is_named=bool(name))

    def _on_commit(self, register: Callable[..., None], func: Callable[[], object], robust: bool = False) -> None:
        if callable(func) and not self.session.in_atomic_block:  # Django would call it now, before the event commits
            register(partial(self._defer, func, is_robust=robust), robust)
        else:
            register(func, robust)

    def _defer_commit_hooks(self) -> None:
        callbacks = self.session.run_on_commit
        self.session.run_on_commit = []
        pending = [callback for _, callback, _ in callbacks]

        def call_next(is_robust: bool) -> None:
            try:
                if pending:
                    pending.pop(0)()
            except BaseException:
                if not is_robust:  # Django then skips the transaction's other callbacks
                    pending.clear()
                raise

        for _, _, is_robust in callbacks:
            self._defer(partial(call_next, is_robust), is_robust=is_robust)

    def _defer(self, callback: Callable[[], object], *, is_robust: bool) -> None:
        restore_state = self._history.record()

        def call() -> None:
            restore_state()
            _reset_extension(self.session)
            callback()

        self.loan.hooks.append(Hook(call, needs_loop=False, is_robust=is_robust))


def _reset_extension(wrapper: Any) -> None:
    """Make a backend such as django-tenants forget which search path it has set, which it does on a rollback."""
    if not wrapper.in_atomic_block:
        with suppress(Error):
            wrapper.rollback()


def _password_callback(user: str | None) -> str | None:
    """Return ``DATABASE_PASSWORD_CALLBACK``, unless it belongs to a ``DATABASE_URL`` with another user."""
    callback = clean(os.environ.get("DATABASE_PASSWORD_CALLBACK", "")) or None
    url = callback and address_from_environment("DATABASE_URL")
    if url and conninfo_to_dict(database_address(url)).get("user") != user:
        return None
    return callback


def _with_role(url: str, role: str) -> str:
    """Add a role as a startup option, unless a pooler accepts the login only without it."""
    options = conninfo_to_dict(url).get("options", os.environ.get("PGOPTIONS", ""))
    escaped = re.sub(r"[\s\\]", r"\\\g<0>", role)
    with_role = ConnectionUrl.of(make_conninfo(url, options=f"{options} -c role={escaped}"), source_of(url))
    # A login error has no SQLSTATE, so only a second failure tells a refusal from an outage that has just ended.
    with suppress(psycopg.errors.ConnectionTimeout):
        if not _can_log_in(with_role) and _can_log_in(url) and not _can_log_in(with_role):
            return url
    return with_role


def _can_log_in(url: str) -> bool:
    """Return whether the login succeeds. A timeout gives no answer, and is raised."""
    try:
        with connect(url, "outbox role check", connect_timeout=5):
            return True
    except psycopg.errors.ConnectionTimeout:
        raise
    except psycopg.OperationalError:
        return False


@contextmanager
def _separate_on_loop() -> Iterator[None]:
    """A coroutine's block serves other engines and aliases. It cannot replace the connection of the ORM's thread."""
    token = _is_separate_on_loop.set(True)
    try:
        yield
    finally:
        _is_separate_on_loop.reset(token)


@contextmanager
def _other_connection(alias: str, outer: OuterBlocks | None) -> Iterator[None]:
    """Give this thread another connection, with the state of a backend such as django-tenants."""
    joined = connections[alias]
    other = connections.create_connection(alias)
    if other.vendor == "postgresql":
        vars(other).update(_extension_state(joined))
        django_spares.use_spare_if_full(other)
        other.rollback()  # see `_reset_extension`
        other.execute_wrappers[:] = [*joined.execute_wrappers, limit_lock_wait]
    connections[alias] = other
    try:
        with outer.separate(joined, other) if outer else nullcontext():
            yield
    finally:
        connections[alias] = joined
        other.close()


def limit_lock_wait(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    wrapper = context["connection"]
    if not parse(str(sql)).summary.startswith(MAY_WAIT):
        return execute(sql, params, many, context)  # it may be unable to run in a transaction
    with transaction.atomic(wrapper.alias, savepoint=False):
        with wrapper.connection.cursor() as cursor:
            cursor.execute(lock_timeout())
        return execute(sql, params, many, context)


def _extension_state(wrapper: Any) -> dict[str, Any]:
    return {name: value for name, value in vars(wrapper).items() if _is_extension_state(name)}


def _is_extension_state(name: str) -> bool:
    """Whether an attribute of a connection was added by the application or a third-party backend."""
    return name not in _django_attributes()


@cache
def _django_attributes() -> frozenset[str]:
    class Bare(BaseDatabaseWrapper):
        client_class = creation_class = features_class = introspection_class = ops_class = lambda *_: None  # type: ignore[assignment]  # never used

    return frozenset({*vars(Bare({})), *dir(Bare), "isolation_level", "pg_version", "_named_cursor_idx"})
