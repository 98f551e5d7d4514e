"""The databases that hold consumer tables, and connections to them with short timeouts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, TypeVar

import psycopg
from flask import abort
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic import SecretStr

from consumer.dashboard.cache import CachedQuery
from consumer.ledger import Connection, Operations, registered_queues
from consumer.ledger.operator.inspection import consumer_names
from outbox.diagnostics.cache import CachedResult
from outbox.diagnostics.rates import StatusSnapshot
from outbox.diagnostics.read.ledger import read_leftover_consumers
from outbox.envelope import is_queue
from outbox.errors import DatabaseUnavailable, OutboxError
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.settings import DashboardSettings
from outbox.settings.credentials import ConnectionUrl, source_of
from outbox.text.formatting import one_line
from outbox.transport import CONSUMER_NAME

T = TypeVar("T")

_CONNECT_TIMEOUT_SECONDS: Final = 3
QUERY_TIMEOUT_SECONDS: Final = 5.0
#: Time that a page waits for a query that it can do without, such as one that failed last time.
_SHORT_WAIT_SECONDS: Final = 0.25
_SETTING: Final = DashboardSettings.variable("dashboard_consumer_databases")


def read_timeout(connection: Connection, seconds: float) -> AbstractContextManager[None]:
    """Limit the time of a block of reads. Pages repeat their requests, so abandoned statements would accumulate."""
    return connections.response_timeout(connection, seconds, cancel=True)


def with_connect_timeout(settings: DashboardSettings) -> DashboardSettings:
    """Return the settings with a short connection timeout, unless the URL specifies one."""
    url = settings.database_url.get_secret_value()
    if "connect_timeout" in conninfo_to_dict(url):
        return settings
    limited = ConnectionUrl.of(make_conninfo(url, connect_timeout=_CONNECT_TIMEOUT_SECONDS), source_of(url))
    return settings.model_copy(update={"database_url": SecretStr(limited)})


class ConsumerElsewhere(OutboxError):
    """None of the dashboard's databases has a consumer."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name} is in none of the dashboard's databases. If it has its own database or schema, "
            f"add the URL to {_SETTING} and restart the dashboard."
        )


class ConsumerDatabase:
    """One schema of one database.

    Attributes:
        settings: The dashboard's settings, with the URL of this database.
        label: A description for pages, without credentials.
        names: The cached result of `read_names`.
    """

    def __init__(self, settings: DashboardSettings, schema: str, *, tables_required: bool) -> None:
        self.settings, self.schema, self._tables_required = with_connect_timeout(settings), schema, tables_required
        address = conninfo_to_dict(settings.database_url.get_secret_value())
        server = ":".join(str(address[part]) for part in ("service", "host", "port") if part in address)
        self.label = f"{server}/{address.get('dbname', '')} (schema {schema})"
        self.names = CachedQuery(self.read_names, max_age_seconds=1)

    def connect(self) -> Connection:
        """Open a connection in autocommit mode."""
        url = self.settings.database_url.get_secret_value()
        return connections.connect(url, "outbox dashboard", autocommit=True)

    def describe_error(self, error: str) -> str:
        """Say that this database cannot be read, and why."""
        return f"Cannot read PostgreSQL database {self.label}: {error}"

    def read_names(self) -> set[str] | None:
        """Return its current consumers and the topics of their queues, or None if it has no consumer tables."""
        with self.connect() as connection, read_timeout(connection, QUERY_TIMEOUT_SECONDS):
            if not self._tables_required and schemas.read_revision(connection, "consumer", self.schema) is None:
                return None
            schemas.check_revision(connection, "consumer", self.schema)
            names = consumer_names(connection, self.schema)
            leftovers = read_leftover_consumers(connection, self.schema, self.settings, names)
            queues = {topic for name, topic in registered_queues(connection, self.schema) if name not in leftovers}
            return (names - leftovers) | queues


class ConsumerDatabases:
    """The dashboard's own database and those in ``OUTBOX_DASHBOARD_CONSUMER_DATABASES``. Construction does not connect.

    Args:
        schema: The schema of the consumer tables, unless a URL specifies another.
        snapshot: The status, which also names consumers that are in none of these databases.

    Attributes:
        default: The database of ``DATABASE_URL``, which may lack either the consumer tables or the outbox.
    """

    def __init__(self, settings: DashboardSettings, schema: str, snapshot: CachedQuery[StatusSnapshot]) -> None:
        self.default = ConsumerDatabase(settings, schema, tables_required=False)
        self._databases, self._snapshot = [self.default], snapshot
        seen = {(settings.database_url, schema)}
        for url, own_schema in settings.dashboard_consumer_databases:
            if (url, own_schema or schema) not in seen:
                seen.add((url, own_schema or schema))
                own_settings = settings.model_copy(update={"database_url": url})
                self._databases.append(ConsumerDatabase(own_settings, own_schema or schema, tables_required=True))

    @contextmanager
    def open(self, name: str) -> Iterator[tuple[Connection, Operations]]:
        """Connect to a consumer's database in autocommit mode. Aborts with 404 for an invalid name; see `locate`."""
        if not CONSUMER_NAME.fullmatch(name):
            abort(404)
        database = self.locate(name)
        with database.connect() as connection:
            yield connection, Operations(name, database.schema)

    def locate(self, name: str) -> ConsumerDatabase:
        """Return the database that has a consumer, or a queue's topic.

        Aborts with 409 if several have it: an action in the wrong one would change other dead letters, or nothing.

        Raises:
            ConsumerElsewhere: No database has it.
            DatabaseUnavailable: No available database has it, and another is unavailable.
        """
        found = [database for database, names in self._survey().items() if name in (names.value or ())]
        found = found or self._search(name)
        if len(found) > 1:
            abort(409, _describe_conflict(name, found))
        return found[0]

    def query_all(
        self, function: Callable[[Connection, str], T], *, allow_elsewhere: bool = False
    ) -> tuple[list[T], list[str]]:
        """Call ``function(connection, schema)`` on each database that has consumer tables, with a time limit.

        Args:
            allow_elsewhere: Whether the caller does without the databases of other teams' consumers.

        Returns:
            The results, and a message for each reason that they are incomplete or ambiguous: a database that failed,
            or a consumer that is in none or in several.

        Raises:
            DatabaseUnavailable: Every database that may have consumer tables failed.
        """
        results, errors, survey = [], [], self._survey()
        for database, names in survey.items():
            error = names.error
            if not error and names.value is not None:
                try:
                    with (
                        database.connect() as connection,
                        read_timeout(connection, QUERY_TIMEOUT_SECONDS),
                    ):
                        results.append(function(connection, database.schema))
                except psycopg.Error as failure:
                    error = one_line(failure)
            if error:
                errors.append(database.describe_error(error))
        if errors and not results:
            raise DatabaseUnavailable("; ".join(errors))
        all_available = not errors
        stored = {name for names in survey.values() for name in names.value or () if not is_queue(name)}
        for name in sorted(filter(CONSUMER_NAME.fullmatch, stored.union(self._consumers_in_status()))):
            found = [database for database, names in survey.items() if name in (names.value or ())]
            if len(found) > 1:
                errors.append(_describe_conflict(name, found))
            elif not found and all_available and not allow_elsewhere:
                errors.append(str(ConsumerElsewhere(name)))
        return results, errors

    def query_by_consumer(self, function: Callable[[Connection, str], dict[str, T]]) -> tuple[dict[str, T], list[str]]:
        """Like `query_all`, but merge results that are keyed by consumer, and omit those from leftover rows."""

        def read_current(connection: Connection, schema: str) -> dict[str, T]:
            values = function(connection, schema)
            leftovers = read_leftover_consumers(connection, schema, self.default.settings, values)
            return {name: value for name, value in values.items() if name not in leftovers}

        results, errors = self.query_all(read_current)
        return {name: value for result in results for name, value in result.items()}, errors

    def errors(self, name: str | None = None) -> list[str]:
        """Describe the unreadable databases that have a consumer or a queue's topic.

        Without a name, describe all but the default one, which the status covers.
        """
        return [
            database.describe_error(names.error)
            for database, names in self._survey().items()
            if names.error and (name in (names.value or ()) if name else database is not self.default)
        ]

    def names(self) -> set[str]:
        """Return the last known consumers of all databases, and the topics of their queues."""
        return {name for result in self._survey().values() for name in result.value or ()}

    def _survey(self) -> dict[ConsumerDatabase, CachedResult[set[str] | None]]:
        """Return the names in each database, read concurrently. A failing database keeps its last known names."""
        failing = {database for database in self._databases if database.names.get(0).error}
        return {
            database: database.names.get(_SHORT_WAIT_SECONDS) if database in failing else database.names.get()
            for database in self._databases
        }

    def _search(self, name: str) -> list[ConsumerDatabase]:
        """Like `locate`, but bypass the cache, which lacks a new consumer or a database that answers slowly."""
        found, errors = [], []
        for database in self._databases:
            try:
                if name in (database.read_names() or ()):
                    found.append(database)
            except (psycopg.Error, OutboxError) as error:
                errors.append(database.describe_error(one_line(error)))
        if not found:
            raise DatabaseUnavailable("; ".join(errors)) if errors else ConsumerElsewhere(name)
        return found

    def _consumers_in_status(self) -> set[str]:
        result = self._snapshot.get(_SHORT_WAIT_SECONDS)
        snapshot = result.value if result.value or result.error else self._snapshot.get().value
        if snapshot is None:
            return set()
        status = snapshot.found.status
        groups = {group.name for stream in status.streams for group in stream.groups}
        return groups | {consumer.name for consumer in status.consumers}


def _describe_conflict(name: str, databases: Iterable[ConsumerDatabase]) -> str:
    labels = " and ".join(database.label for database in databases)
    return (
        f"{name} is in several databases: {labels}. In the one that it no longer uses, discard its dead letters and "
        f"run `consumer forget`, or remove that database from {_SETTING}."
    )
