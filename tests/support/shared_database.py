"""A database that tests use one after another, because emptying it costs much less than cloning another.

Its cumulative statistics are not reset, and it has one more session than a new database.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager

import psycopg
from psycopg import sql

from tests.support.cpu_time import uncharged
from tests.support.waiting import eventually

#: With pg_class, the catalogs of the objects that tests define. Comments, collations and casts are not watched.
_CATALOGS = (
    "pg_attrdef", "pg_attribute", "pg_constraint", "pg_default_acl", "pg_enum", "pg_event_trigger", "pg_extension",
    "pg_index", "pg_inherits", "pg_namespace", "pg_policy", "pg_proc", "pg_publication", "pg_rewrite", "pg_sequence",
    "pg_statistic_ext", "pg_trigger", "pg_type",
)  # fmt: skip
#: A value that changes with each committed insert, update or delete in a table.
_VERSION = "SELECT concat(count(*), ' ', sum(xmin::text::bigint)) FROM {}"
_DEFINITIONS = " UNION ALL ".join(
    _VERSION.format(rows)
    for rows in (
        *_CATALOGS,
        "pg_database WHERE datname = current_database()",
        "pg_db_role_setting WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())",
    )
)
#: Separate, because `reset` must read it again after TRUNCATE. ANALYZE sets reltuples without a new row version.
_RELATIONS = "SELECT count(*), sum(xmin::text::bigint), sum(reltuples::float8) FROM pg_class"
#: User objects have OIDs from 16384. A table also has pages if its rows were deleted or rolled back.
_USED = """
    SELECT oid::regclass::text FROM pg_class WHERE oid >= 16384 AND relkind = %s AND pg_relation_size(oid) > 0
    ORDER BY pg_class.oid  -- referenced tables first
"""
_DISCONNECT = """
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""


class SharedDatabases:
    """One database for each template and set of tables. A database that a test has altered is replaced."""

    def __init__(self, clone: Callable[..., AbstractContextManager[str]]) -> None:
        self._clone = clone
        self._pid = os.getpid()
        self._idle: dict[tuple[str, str], tuple[_ResettableDatabase, ExitStack]] = {}

    @contextmanager
    def use(self, template: str, tables: str) -> Iterator[str]:
        """Yield the URL of a database with these tables."""
        is_shared = os.getpid() == self._pid  # the forks of the mutation tests exit without calling `close`
        idle = self._idle.pop((template, tables), None) if is_shared else None
        database, cleanup = idle or self._create(template, tables)
        with cleanup:
            yield database.url
            if is_shared and database.reset():
                self._idle[template, tables] = database, cleanup.pop_all()
            else:
                with uncharged():  # our session's CPU time shows only now, but belongs to all its users
                    cleanup.close()

    def close(self) -> None:
        for _, cleanup in self._idle.values():
            cleanup.close()

    def _create(self, template: str, tables: str) -> tuple[_ResettableDatabase, ExitStack]:
        with ExitStack() as cleanup:
            url = cleanup.enter_context(self._clone(template=template))
            database = cleanup.enter_context(closing(_ResettableDatabase(url, tables)))
            return database, cleanup.pop_all()


class _ResettableDatabase:
    """Creates the tables, remembers the contents of the database, and keeps one connection to it."""

    def __init__(self, url: str, tables: str) -> None:
        self.url = url
        self._connection = psycopg.connect(url, autocommit=True, application_name="shared database")
        self._connection.execute(tables)
        self._definitions = self._query(_DEFINITIONS)
        self._relations = self._query(_RELATIONS)
        self._rows = {table: self._dump(table) for table in self._used("r")}
        self._versions = {table: self._version(table) for table in self._rows}
        self._sequence_resets = "".join(map(self._sequence_reset, self._used("S")))

    def reset(self) -> bool:
        """End the other sessions, and restore all rows and sequences.

        Returns False if the database cannot be used again: the test changed its definitions or ended our session.
        """
        try:
            eventually(lambda: self._query(_DISCONNECT) == [(0,)], poll_seconds=0.002)
            if self._query(_DEFINITIONS) != self._definitions or self._query(_RELATIONS) != self._relations:
                return False
        except psycopg.OperationalError:
            return False
        self._connection.execute(self._sequence_resets)
        unchanged = {table for table, version in self._versions.items() if self._version(table) == version}
        if changed := [table for table in self._used("r") if table not in unchanged]:
            # Unlike DELETE, this leaves no free space that would change the physical order of later rows.
            self._connection.execute(f"TRUNCATE {', '.join(changed)} CASCADE")
            self._relations = self._query(_RELATIONS)
            still_used = self._used("r")
            for table in self._rows:
                if table not in still_used:
                    self._load(table)
        return True

    def close(self) -> None:
        self._connection.close()

    def _query(self, query: str) -> list[tuple]:
        return self._connection.execute(query).fetchall()

    def _used(self, kind: str) -> list[str]:
        return [name for (name,) in self._connection.execute(_USED, [kind])]

    def _version(self, table: str) -> list[tuple]:
        return self._query(_VERSION.format(table))

    def _dump(self, table: str) -> bytes:
        with self._connection.cursor().copy(f"COPY {table} TO STDOUT") as copy:
            return b"".join(copy)

    def _load(self, table: str) -> None:
        with self._connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
            copy.write(self._rows[table])
        self._versions[table] = self._version(table)

    def _sequence_reset(self, sequence: str) -> str:
        [(value, is_called)] = self._query(f"SELECT last_value, is_called FROM {sequence}")  # noqa: S608 - quoted by the server
        return f"SELECT setval({sql.quote(sequence)}, {value}, {is_called});"
