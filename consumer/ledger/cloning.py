"""SQL that gives a new consumer the rows of an old one.

Invariants:

* While a clone is unfinished, both consumers are paused. The new one's pause records that state, and only
  `Cloning.finish` ends it. Workers of every release obey a pause.
* Each attempt begins anew, because the old consumer may have changed since the last. The time of the new consumer's
  pause identifies the attempt, and each write locks that row, so an earlier attempt can write nothing more.
* The `SMALL` tables are replaced together with the pauses. A worker of the new consumer therefore never takes it for
  one that starts for the first time, and cleanup keeps the rows that it needs.
* An attempt finishes only if the old consumer's `Fingerprint` is unchanged, so its pages form a consistent copy.
* Each page is one short transaction, and locks no row of the old consumer. Connections use autocommit.
"""

# ruff: noqa: S608 - only constant SQL fragments and the schema file's names are interpolated; values are parameters

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from consumer.ledger.pauses import Pauses
from consumer.ledger.statements import LOCK_TIMEOUT_SECONDS, Connection, ConsumerQueries, milliseconds
from outbox.errors import SettingsError
from outbox.postgres import isolation
from outbox.transport.reports import Pause

if TYPE_CHECKING:
    import sqlalchemy as sa

#: Tables with a few rows per stream or worker.
SMALL: Final = (
    "consumer_retention",
    "consumer_outboxes",
    "consumer_checkpoints",
    "consumer_positions",
    "consumer_gaps",
    "consumer_copies",
)
#: Tables that are copied in pages, and the rows per page. A waiting event or a dead letter can have a megabyte. They
#: come first, because they keep cleanup from deleting their ledger rows and versions.
PAGED: Final = {
    "message_failures": 200,
    "dead_letters": 200,
    "failure_history": 5000,
    "consumer_key_backlog": 5000,
    "entity_versions": 5000,
    "processed_messages": 5000,
}
#: The other tables, and why their rows are not copied like those.
NOT_COPIED: Final = {
    "consumer_pauses": "`Cloning.finish` copies an operator's pause",
    "consumer_workers": "the leases belong to the old consumer's processes",
    "consumer_lanes": "likewise",
    "consumer_schedules": "a consumer of queues is refused",
    "consumer_unique_calls": "likewise",
}

_COMMAND: Final = "consumer clone"
_PAUSE_REASON: Final = "until the command has finished; repeat it if it was interrupted"
#: The values of a clone's columns that are not copies.
_ORIGIN: Final = {
    "cloned_from": "consumer",
    "cloned_at": "clock_timestamp()",
    "cloned_handlers": "handlers",
    "handlers": "NULL",
}
#: Makes a page follow the primary key. Without statistics for a consumer, each page could sort all its remaining rows.
_BY_KEY: Final = """
    SET LOCAL enable_sort = off; SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off;
"""
_CURRENT_ATTEMPT: Final = "SELECT FROM {consumer_pauses} WHERE consumer = %(new)s AND paused_at = %(attempt)s FOR SHARE"


class Fingerprint(NamedTuple):
    """Values that change when a consumer finishes an event, or an operator acts on one."""

    recent_ledger_rows: int
    waiting: str
    dead_letters: str
    pause: datetime | None


@dataclass(frozen=True, slots=True)
class Attempt:
    """One run of the command, and the state of the old consumer when it began."""

    begun_at: datetime
    fingerprint: Fingerprint


def is_clone(pause: Pause | None) -> bool:
    """Return whether a pause belongs to an unfinished clone."""
    return pause is not None and (pause.by or "").startswith(f"{_COMMAND} ")


def is_being_cloned(consumer: str, pauses: Mapping[str, Pause]) -> bool:
    """Return whether a consumer has an unfinished clone and is still paused, by the command or by an operator."""
    return consumer in pauses and any(pause.by == f"{_COMMAND} {consumer} {new}" for new, pause in pauses.items())


def unfinished_clone(consumer: str, pause: Pause | None) -> str | None:
    """Return the command that has yet to complete a consumer, given its pause."""
    if pause and is_clone(pause) and str(pause.by).endswith(f" {consumer}"):
        return pause.by
    return None


class Cloning(ConsumerQueries):
    """The clone of `consumer` under the name `new`.

    Attributes:
        command: The command line, which is the author of both pauses.
    """

    def __init__(self, consumer: str, new: str, schema: str) -> None:
        super().__init__(consumer, schema)
        self.new = new
        self.command = f"{_COMMAND} {consumer} {new}"
        from consumer.tables import metadata  # it imports SQLAlchemy, which `consumer pause` does not need

        self._tables = {table.name: table for table in metadata(schema).tables.values()}
        self._names = {"consumer": consumer, "new": new}

    def missing_privileges(self, connection: Connection) -> list[str]:
        """Return the privileges that the current role lacks, such as ``INSERT on entity_versions``."""
        needed = [(table, kind) for table in (*SMALL, *PAGED) for kind in ("SELECT", "INSERT", "DELETE")]
        needed += [("consumer_pauses", kind) for kind in ("SELECT", "INSERT", "UPDATE", "DELETE")]
        needed += [("message_failures", "UPDATE")]
        statement = """
            SELECT kind || ' on ' || name FROM unnest(%s::text[], %s::text[]) AS needed (name, kind)
            WHERE NOT has_table_privilege(quote_ident(%s) || '.' || name, kind)
        """
        tables, kinds = map(list, zip(*needed, strict=True))
        return [text for (text,) in self._run(connection, statement, (tables, kinds, self.schema))]

    def tables_of_new(self, connection: Connection) -> list[str]:
        """Return the tables in which the new name has rows. Probes an index that begins with ``consumer``."""
        statement = " UNION ALL ".join(
            f"SELECT '{table}' WHERE EXISTS (SELECT FROM {{{table}}} WHERE consumer = %(new)s)"
            for table in self._tables
        )
        return [table for (table,) in self._run(connection, statement, self._names)]

    def is_exact_copy(self, connection: Connection) -> bool:
        """Return whether a clone has finished, and no worker of either consumer has started since.

        Only a clone gives two consumers the same checkpoints, and each worker adds its own.
        """
        statement = """
            SELECT array_agg((writer, seq) ORDER BY writer) FILTER (WHERE consumer = %(new)s)
                 = array_agg((writer, seq) ORDER BY writer) FILTER (WHERE consumer = %(consumer)s)
                AND EXISTS (SELECT FROM {consumer_retention} WHERE consumer = %(new)s)
            FROM {consumer_checkpoints}
        """
        [(is_exact,)] = self._run(connection, statement, self._names)
        return bool(is_exact)

    def awaiting_callback(self, connection: Connection) -> int:
        """Count the old consumer's dead letters that await ``on_dead``. Scans its rows of message_failures."""
        statement = "SELECT count(*) FROM {message_failures} WHERE consumer = %(consumer)s AND dead_letter IS NOT NULL"
        [(count,)] = self._run(connection, statement, self._names)
        return int(count)

    def count(self, connection: Connection) -> dict[str, int]:
        """Count the old consumer's rows in each `PAGED` table. Reads all of them."""
        counts = {}
        for table in PAGED:
            statement = f"SELECT count(*) FROM {{{table}}} WHERE consumer = %(consumer)s"
            [(counts[table],)] = self._run(connection, statement, self._names)
        return counts

    def begin(self, connection: Connection, *, is_repeated: bool) -> Attempt:
        """Pause both consumers, end any earlier attempt, and copy the `SMALL` tables.

        Raises:
            SettingsError: A concurrent command has begun or finished the clone.
        """
        pause = """
            INSERT INTO {consumer_pauses} (consumer, paused_by, reason) VALUES (%(name)s, %(by)s, %(reason)s)
            ON CONFLICT DO NOTHING RETURNING paused_at
        """
        renew = """
            UPDATE {consumer_pauses} SET paused_at = clock_timestamp()
            WHERE consumer = %(name)s AND paused_by = %(by)s RETURNING paused_at
        """
        values = {"by": self.command, "reason": _PAUSE_REASON}
        with isolation.transaction(connection):
            connection.execute(f"SET LOCAL lock_timeout = {milliseconds(LOCK_TIMEOUT_SECONDS)}")
            statement = renew if is_repeated else pause
            row = self._run(connection, statement, {"name": self.new, **values}, binary=True).fetchone()
            if row is None:
                raise self._overtaken()
            self._run(connection, pause, {"name": self.consumer, **values})
            self._copy_small_tables(connection)
        (begun_at,) = row
        return Attempt(begun_at, self._fingerprint(connection, begun_at))

    def _copy_small_tables(self, connection: Connection) -> None:
        for name in SMALL:
            self._run(connection, f"DELETE FROM {{{name}}} WHERE consumer = %(new)s", self._names)
            columns = _copied_columns(self._tables[name])
            values = _copied_columns(self._tables[name], _ORIGIN)
            statement = f"""
                INSERT INTO {{{name}}} (consumer, {columns})
                SELECT %(new)s, {values} FROM {{{name}}} WHERE consumer = %(consumer)s
            """
            self._run(connection, statement, self._names)

    def delete_pages(self, connection: Connection, attempt: Attempt) -> Iterator[int]:
        """Delete what an earlier attempt has copied to the `PAGED` tables. Yield the rows of each page."""
        for table, _, new in self._parts():
            delete = f"DELETE FROM {{{table.name}}} WHERE PAGE"
            yield from self._write_pages(connection, attempt, table, delete, owner=new, target=new)

    def copy_pages(self, connection: Connection, attempt: Attempt) -> Iterator[int]:
        """Copy the `PAGED` tables. Yield the rows of each page. Identity columns get new values, in the same order."""
        for table, old, new in self._parts():
            columns = _copied_columns(table)
            insert = f"""
                INSERT INTO {{{table.name}}} (consumer, {columns})
                SELECT %(target)s, {columns} FROM {{{table.name}}} WHERE PAGE ORDER BY {", ".join(_key(table))}
                ON CONFLICT DO NOTHING
            """
            yield from self._write_pages(connection, attempt, table, insert, owner=old, target=new)

    def _parts(self) -> Iterator[tuple[sa.Table, str, str]]:
        """Yield each `PAGED` table with the old and the new value of ``consumer``."""
        for name in PAGED:
            yield self._tables[name], self.consumer, self.new
        yield self._tables["processed_messages"], f"lost:{self.consumer}", f"lost:{self.new}"

    def _write_pages(
        self, connection: Connection, attempt: Attempt, table: sa.Table, write: str, *, owner: str, target: str
    ) -> Iterator[int]:
        """Run `write` for each range of the primary key of `owner`'s rows, which replaces the word ``PAGE``."""
        key = _key(table)
        columns = ", ".join(key)
        as_text = ", ".join(f"to_json({column}) #>> ARRAY[]::text[]" for column in key)  # whatever the DateStyle
        descending = ", ".join(f"{column} DESC" for column in key)
        remaining = "consumer = %(owner)s"
        values: dict[str, object] = {"owner": owner, "target": target, "new": self.new, "attempt": attempt.begun_at}
        while True:
            find_end = f"""{_BY_KEY}
                SELECT {as_text} FROM (
                    SELECT {columns} FROM {{{table.name}}} WHERE {remaining}
                    ORDER BY {columns} LIMIT {PAGED[table.name]}
                ) AS page ORDER BY {descending} LIMIT 1
            """
            found = self._transact(connection, find_end, **values)
            if not found:
                return
            values |= {f"last_{column}": value for column, value in zip(key, found[0], strict=True)}
            page = f"{remaining} AND ({columns}) <= ({_placeholders('last', key)}) AND EXISTS (TABLE attempt)"
            statement = f"""{_BY_KEY}
                WITH attempt AS ({_CURRENT_ATTEMPT}), written AS ({write.replace("PAGE", page)} RETURNING 1)
                SELECT count(*), EXISTS (TABLE attempt) FROM written
            """
            [(rows, is_current)] = self._transact(connection, statement, **values)
            if not is_current:
                raise self._overtaken()
            yield rows
            values |= {f"after_{column}": value for column, value in zip(key, found[0], strict=True)}
            remaining = f"consumer = %(owner)s AND ({columns}) > ({_placeholders('after', key)})"

    def finish(self, connection: Connection, attempt: Attempt) -> None:
        """End both pauses. If an operator had paused the old consumer, both have that pause instead.

        Raises:
            SettingsError: The old consumer has changed, or another attempt has begun.
        """
        if self._fingerprint(connection, attempt.begun_at) != attempt.fingerprint:
            raise self._changed()
        inherit_pause = """
            UPDATE {consumer_pauses} SET (paused_at, paused_by, reason) = (
                SELECT paused_at, paused_by, reason FROM {consumer_pauses} WHERE consumer = %(consumer)s)
            WHERE consumer = %(new)s AND paused_at = %(attempt)s
        """
        lock_pause = "SELECT paused_by FROM {consumer_pauses} WHERE consumer = %s AND paused_at = %s FOR UPDATE"
        with isolation.transaction(connection):
            connection.execute(f"SET LOCAL lock_timeout = {milliseconds(LOCK_TIMEOUT_SECONDS)}")
            row = self._run(connection, lock_pause, (self.consumer, attempt.fingerprint.pause)).fetchone()
            if row is None:
                raise self._changed()
            if not self._run(connection, inherit_pause, {**self._names, "attempt": attempt.begun_at}).rowcount:
                raise self._overtaken()
            (paused_by,) = row
            if paused_by == self.command:
                Pauses(self.consumer, self.schema).end(connection)
                Pauses(self.new, self.schema).end(connection)

    def _fingerprint(self, connection: Connection, begun_at: datetime) -> Fingerprint:
        """Read the old consumer's failures, and its ledger rows that are too recent for cleanup to delete."""
        statement = """
            SELECT (SELECT count(*) FROM {processed_messages}
                    WHERE consumer = %(consumer)s AND processed_at > %(begun_at)s - interval '1 hour'),
                   (SELECT (count(*), max(id))::text FROM {message_failures} WHERE consumer = %(consumer)s),
                   (SELECT (count(*), max(id))::text FROM {dead_letters} WHERE consumer = %(consumer)s),
                   (SELECT paused_at FROM {consumer_pauses} WHERE consumer = %(consumer)s)
        """
        [row] = self._run(connection, statement, {"consumer": self.consumer, "begun_at": begun_at}, binary=True)
        return Fingerprint(*row)

    def _changed(self) -> SettingsError:
        return SettingsError(
            f"consumer {self.consumer} was resumed, or its events changed, while it was being copied. "
            f"Stop it, and repeat: {self.command}"
        )

    def _overtaken(self) -> SettingsError:
        return SettingsError(f"another `{self.command}` has started meanwhile, and takes the place of this one")


def _copied_columns(table: sa.Table, replaced: Mapping[str, str] | None = None) -> str:
    names = [column.name for column in table.columns if column.name != "consumer" and not column.identity]
    return ", ".join((replaced or {}).get(name, f'"{name}"') for name in names)


def _key(table: sa.Table) -> list[str]:
    return [column.name for column in table.primary_key if column.name != "consumer"]


def _placeholders(prefix: str, key: Sequence[str]) -> str:
    return ", ".join(f"%({prefix}_{column})s" for column in key)
