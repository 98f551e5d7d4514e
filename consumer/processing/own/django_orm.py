"""Make Django's ORM join a handler's transaction.

On its own connection, Django would commit apart from the ledger row, and an event could take effect twice. During a
handler call, each alias of the consumer's database therefore gets a wrapper around the consumer's connection.
Django is imported only if the application has configured it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NoReturn

import psycopg
from psycopg.adapt import AdaptersMap

from consumer.ledger import Connection
from consumer.ledger.session import identify, set_local
from consumer.processing.django_support.atomic import OuterBlocks
from consumer.processing.django_support.requests import install_connections, is_configured, run_with_connections
from consumer.processing.failures.errors import brief
from consumer.processing.own.guard import guarded_cursor
from outbox import clock
from outbox.errors import DatabaseUnavailable, HandlerMisuse, SettingsError
from outbox.loggers import Logger

_log = Logger("consumer.django")

#: Interval between attempts to identify an unreachable alias.
_RETRY_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class AliasConfig:
    """Properties of Django's own connection to reproduce on the consumer's. None means the default."""

    adapters: AdaptersMap | None = None
    search_path: str | None = None


#: The aliases that join the transaction. None marks an unreachable alias that may or may not be the same database.
Aliases = Mapping[str, AliasConfig | None]

current_scope: ContextVar[DjangoScope | None] = ContextVar("django_scope", default=None)


class AliasFinder:
    """Finds the aliases of the consumer's database by querying the servers, since host names and poolers may differ."""

    def __init__(self) -> None:
        self._aliases: dict[str, AliasConfig | None] | None = None
        self._retry_at = 0.0

    def find(self, raw: Connection) -> Aliases | None:
        """Return the aliases, or None if Django is not configured. `raw` must be idle."""
        if not is_configured():
            return None
        if self._aliases is None or (None in self._aliases.values() and clock.monotonic() >= self._retry_at):
            self._aliases = self._probe(raw)
            self._retry_at = clock.monotonic() + _RETRY_SECONDS
        return self._aliases

    @staticmethod
    def _probe(raw: Connection) -> dict[str, AliasConfig | None]:
        from django.core.exceptions import ImproperlyConfigured
        from django.db import Error, connections

        our_identity, our_path = identify(raw)
        aliases: dict[str, AliasConfig | None] = {}
        has_database = False
        for alias in connections:
            try:
                probe = connections.create_connection(alias)
            except ImproperlyConfigured:  # its driver is not installed, so handlers cannot use it either
                continue
            has_database |= probe.settings_dict["ENGINE"] != "django.db.backends.dummy"  # for an empty DATABASES
            if probe.vendor != "postgresql":
                continue
            try:
                probe.ensure_connection()
                identity, search_path = identify(probe.connection)
                adapters = AdaptersMap(probe.connection.adapters)  # includes hstore and PostGIS types
            except (Error, ImproperlyConfigured, psycopg.Error) as error:
                _log.warning(
                    "Django's database %r is unavailable; handlers that use it will be retried: %s",
                    alias, brief(error), extra={"action": "django_unavailable"},
                )  # fmt: skip
                aliases[alias] = None
                continue
            finally:
                probe.close()
            if identity == our_identity:
                aliases[alias] = AliasConfig(adapters, search_path)
        if identify(raw)[0] != our_identity:
            raise psycopg.OperationalError("the server changed while Django's databases were being identified")
        _log.info(
            "Django databases that join handlers' transactions: %s",
            ", ".join(filter(aliases.get, aliases)) or "none", extra={"action": "django_joined"},
        )  # fmt: skip
        if has_database and not aliases:
            _log.warning(
                "no entry of Django's DATABASES is the consumer's database (%r at %s:%s), so ORM writes in handlers "
                "commit separately and a retry repeats them; set DATABASE_URL to Django's PostgreSQL database",
                raw.info.dbname, raw.info.host, raw.info.port, extra={"action": "django_mismatch"},
            )  # fmt: skip
        if all(config.search_path == our_path for config in aliases.values() if config):
            return {alias: config and AliasConfig(config.adapters) for alias, config in aliases.items()}
        return aliases


class DjangoScope:
    """A context in which the aliases use `raw`, as if inside ``transaction.atomic()``.

    Attributes:
        callbacks: After a successful exit, the functions registered with ``transaction.on_commit``.
        search_path: The search path last set for an alias.
        outer_blocks: The scope enters them, and the caller leaves them after the transaction.
    """

    def __init__(self, raw: Connection, aliases: Aliases, outer_blocks: OuterBlocks | None = None) -> None:
        self.outer_blocks = outer_blocks
        self.raw = raw
        self.aliases = aliases
        self.callbacks: list[Callable[[], object]] = []
        self.search_path: str | None = None

    def __enter__(self) -> None:
        self._wrappers = {alias: self._wrapper(alias, config) for alias, config in self.aliases.items()}
        if self.outer_blocks:
            self.outer_blocks.enter(self.aliases)
        self._replaced = install_connections(self._wrappers)
        self._token = current_scope.set(self)

    def __exit__(self, kind: object, error: object, *_: object) -> None:
        current_scope.reset(self._token)
        install_connections(self._replaced)
        if self.outer_blocks:
            open_blocks = [block for wrapper in self._wrappers.values() for block in wrapper.atomic_blocks]
            self.outer_blocks.end_call(open_blocks, error)
        if kind is not None:
            return
        for wrapper in self._wrappers.values():
            if wrapper.needs_rollback:
                raise HandlerMisuse(
                    "the handler continued after Django marked the transaction for rollback: "
                    "put work that may fail in `with transaction.atomic():`"
                )
            self.callbacks += [entry[1] for entry in wrapper.run_on_commit]

    def drop_broken_connections(self) -> None:
        """Prepare Django's own connections for the callbacks. No request cycle replaces them after an outage."""
        for own in self._replaced.values():
            if own.connection is not None and not own.in_atomic_block and not own.is_usable():
                own.close()

    async def run_async(self, call: Callable[[], Awaitable[object]]) -> object:
        return await run_with_connections(self._wrappers, call)

    def _wrapper(self, alias: str, config: AliasConfig | None) -> Any:
        from django.db import connections

        def unavailable() -> NoReturn:
            raise DatabaseUnavailable(f"Django's database {alias!r} was unavailable when the consumer last checked")

        wrapper: Any = connections.create_connection(alias)
        wrapper.inc_thread_sharing()
        if config is None:
            wrapper.connect = unavailable
            return wrapper
        options = wrapper.get_connection_params()
        if "context" not in options:
            raise SettingsError(f"Django's database {alias!r} is not PostgreSQL with psycopg 3: check its ENGINE")
        wrapper.connection = _SharedConnection(self, config, options, wrapper.timezone_name)
        wrapper.autocommit = False
        wrapper.in_atomic_block = True
        wrapper.close = lambda: None  # worker code often calls close_old_connections()
        return wrapper


class _SharedConnection:
    """The consumer's connection with Django's cursor class and adapters, which differ for JSON, ranges and times."""

    def __init__(self, scope: DjangoScope, config: AliasConfig, options: dict[str, Any], time_zone: str) -> None:
        self._scope = scope
        self._search_path = config.search_path
        self._time_zone = time_zone
        self._cursor_class = guarded_cursor(options["cursor_factory"])
        self._adapters_map = AdaptersMap(config.adapters or options["context"].adapters)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scope.raw, name)

    @property
    def adapters(self) -> AdaptersMap:
        """Django's adapters. Every cursor reads them, so this also applies Django's settings on first use."""
        scope = self._scope
        if scope.raw.info.transaction_status == psycopg.pq.TransactionStatus.INERROR:
            return self._adapters_map  # the cursor is for ROLLBACK TO SAVEPOINT
        if self._time_zone and scope.raw.info.parameter_status("TimeZone") != self._time_zone:
            set_local(scope.raw, TimeZone=self._time_zone)
        if self._search_path is not None and scope.search_path != self._search_path:
            set_local(scope.raw, search_path=self._search_path)
            scope.search_path = self._search_path
        return self._adapters_map

    def cursor(self, name: str = "", **options: Any) -> Any:
        connection: Any = self  # stands in for a psycopg connection
        if name:
            return psycopg.ServerCursor(connection, name, **options)
        return self._cursor_class(connection, **options)
