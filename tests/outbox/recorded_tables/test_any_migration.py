"""Random histories of migrations and writes.

Each statement also runs in a twin database that records nothing, and must have the same outcome there. No write may run
DDL. A relay's maintenance follows each step, after which the copy that the events give equals the table, or the table
is reported. A failure prints the history as SQL.
"""

# ruff: noqa: S608 - the statements are composed of constants

import itertools
import json
import random
import re
import secrets
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import NamedTuple

import psycopg
import pytest

from outbox.cli import app
from outbox.diagnostics.judge.tables import table_problems
from outbox.store.recorded_tables import recorded_tables
from tests.outbox.recorded_tables.database import LOG_DDL, connect
from tests.support import cached_cli

pytestmark = pytest.mark.long

SHAPES = "plain", "partitioned", "composite key", "deferrable key"
SCHEMAS = "shop", "store"
KEYS_PER_PARTITION = 20

#: For each type, an expression that makes a value from an integer.
KEY_TYPES = {
    "integer": "{}",
    "bigint": "{}",
    "text": "({})::text",
    "character varying": "({})::text",
    "character varying(30)": "({})::text",
    "numeric(12,2)": "{}",
}
TYPES = KEY_TYPES | {
    "numeric": "{} * 1.5",
    "numeric(14,4)": "{} * 1.0625",
    "money": "({} * 1.25)::money",
    "amount": "{} * 0.10",
    "integer[]": "ARRAY[{}, NULL]",
    "numeric[]": "ARRAY[{} * 1.10]",
    "text[]": "ARRAY[{} || ' \"é']",
    "jsonb": "jsonb_build_object('n', {})",
    "timestamp with time zone": "to_timestamp({})",
}

COLUMNS = """
    SELECT attname, attnum, format_type(atttypid, atttypmod), attnotnull,
           (SELECT array_position(conkey, attnum) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p'),
           EXISTS (SELECT FROM pg_partitioned_table WHERE partrelid = attrelid AND partattrs[0] = attnum)
    FROM pg_attribute WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
PARTITIONS = """
    SELECT oid::regclass::text, substring(pg_get_expr(relpartbound, oid) FROM '[0-9]+')::int
    FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE inhparent = %s::regclass ORDER BY 2
"""
ALL_PARTITIONS = "SELECT inhrelid::regclass::text FROM pg_inherits"
#: A commit fires the triggers of a deferrable key.
WRITES = "INSERT", "UPDATE", "DELETE", "MERGE", "COPY", "TRUNCATE", "COMMIT"
DDL_COUNT = "SELECT last_value + is_called::int FROM ddl_count"


class Column(NamedTuple):
    name: str
    number: int
    type: str
    is_required: bool
    place_in_key: int | None
    is_partition_key: bool

    def value(self, number):
        return TYPES.get(self.type, "({})::text").format(number)


@dataclass
class Field:
    """A field of the payload, its listed column name, and the numbers of the columns that have had that name."""

    name: str
    listed: str
    numbers: set[int]


@dataclass
class Model:
    """What the application knows. A rollback restores it.

    Attributes:
        table: The table that the application uses.
        names: The names that it has had since the last call of `outbox_record_changes`.
        is_name_known: Whether a call or a maintenance has seen its current name.
        is_replaced: Whether it has replaced the recorded table since that call.
        removed_fields: The fields that a call has removed. Copies keep them until the rows are recorded again.
        leftovers: Replaced tables and detached partitions.
    """

    table: str = "shop.products"
    names: set[str] = field(default_factory=set)
    is_name_known: bool = True
    is_replaced: bool = False
    fields: list[Field] = field(default_factory=list)
    removed_fields: set[str] = field(default_factory=set)
    leftovers: list[str] = field(default_factory=list)


class Refused(Exception):
    """PostgreSQL refused a statement in both databases, or the table does not allow this step."""


def encode(value, type):
    """Return a value as the manual says that a payload has it, without PostgreSQL's JSON functions."""
    if isinstance(value, list):
        return [encode(element, type) for element in value]
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat()
    if type == "money" and value is not None:
        return re.sub(r"[^0-9.]", "", value)
    return value


def encode_key(values):
    if len(values) == 1:
        return str(values[0])
    return json.dumps(values, separators=(",", ":"), ensure_ascii=False)


class Session:
    """One connection to each database."""

    def __init__(self, name, urls, role, trace, observer):
        self.name = name
        self.trace = trace
        self._observer = observer
        self.recorded, self.twin = (connect(url, autocommit=True, options=f"-c role={role}") for url in urls)

    def close(self):
        self.recorded.close()
        self.twin.close()

    def run(self, statement):
        self.trace.append(f"/* {self.name} */ {statement};")
        expected = self._outcome(self.twin, statement)
        commands = self._observer.value(DDL_COUNT)
        outcome = self._outcome(self.recorded, statement)
        if statement.startswith(WRITES):
            assert self._observer.value(DDL_COUNT) == commands, "a write has run DDL"
        if isinstance(expected, psycopg.errors.SerializationFailure):  # it depends on the plans, which can differ
            raise Refused
        assert type(outcome) is type(expected), f"the statement gave {outcome}, but {expected} in the twin"
        if isinstance(expected, psycopg.Error):
            self.trace[-1] += f"  -- refused: {expected.diag.message_primary}"
            raise Refused
        assert outcome == expected

    def call(self, function):
        """Call one of the library's functions, which the twin does not have."""
        self.trace.append(f"/* {self.name} */ SELECT public.{function};")
        self.recorded.execute(f"SELECT public.{function}")

    @staticmethod
    def _outcome(connection, statement):
        command, _, rows = statement.partition("\n")
        try:
            if command.startswith("COPY"):
                with connection.cursor() as cursor, cursor.copy(command) as copy:
                    copy.write(rows)
                return None
            return connection.execute(statement).statusmessage
        except psycopg.Error as error:
            return error


class History:
    """The application, its migrations and a consumer's copy."""

    def __init__(self, seed, urls, role, stack):
        self.random = random.Random(seed)
        self.shape = SHAPES[seed % len(SHAPES)]
        self.trace = []
        self.model = Model()
        self.copy = {}
        self.numbers = itertools.count(1)
        self._urls = urls
        self._role = role
        self._stack = stack
        self.observer = stack.enter_context(connect(urls[0], autocommit=True))
        self.migrator = self.open("migration")
        self.writers = [self.open("first"), self.open("second")]
        self.old = self.open("old")
        self.has_old_snapshot = False
        #: The session of the current transaction.
        self.session = self.migrator

    def open(self, name):
        session = Session(name, self._urls, self._role, self.trace, self.observer)
        self._stack.callback(session.close)
        return session

    def run(self, statement):
        self.session.run(statement)

    def chance(self, probability):
        return self.random.random() < probability

    def pick(self, choices):
        if not (choices := list(choices)):
            raise Refused
        return self.random.choice(choices)

    def new_name(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    @contextmanager
    def transaction(self, session, begin="BEGIN", end="COMMIT"):
        """Run a block in a transaction, and roll it back if a statement is refused."""
        before = deepcopy(self.model)
        self.session = session
        try:
            if begin:
                self.run(begin)
            yield
            self.run(end)
        except Refused:
            end = "ROLLBACK"
            self.run(end)
        if end == "ROLLBACK":
            self.model = before
        self.session = self.migrator

    # The table

    @property
    def table(self):
        return self.model.table

    def read_catalog(self, query):
        """Statements are written for the newest schema, which an old snapshot does not show."""
        session = self.migrator if self.session is self.old else self.session
        return session.twin.execute(query, (self.table,)).fetchall()

    def columns(self):
        return [Column(*row) for row in self.read_catalog(COLUMNS)]

    def key(self):
        return sorted((each for each in self.columns() if each.place_in_key), key=lambda each: each.place_in_key)

    def partitions(self):
        """Return the lower bound of each partition."""
        return dict(self.read_catalog(PARTITIONS))

    def alter(self, action):
        self.run(f"ALTER TABLE {self.table} {action}")
        numbers = {column.name: column.number for column in self.columns()}
        for each in self.model.fields:
            if each.listed in numbers:
                each.numbers.add(numbers[each.listed])

    def create(self):
        key = {"composite key": "(code, id)", "deferrable key": "(id) DEFERRABLE"}.get(self.shape, "(id)")
        partitioning = " PARTITION BY RANGE (id)" if self.shape == "partitioned" else ""
        self.run("CREATE DOMAIN public.amount AS numeric")
        self.run(
            f"CREATE TABLE {self.table} (id int, code varchar(20), title varchar(20), cents int, "
            f"price {self.pick(TYPES)}, note text, PRIMARY KEY {key}){partitioning}"
        )
        if partitioning:
            self.create_partition()
            self.create_partition()
        self.writers[1].run("SET TimeZone = 'Asia/Tokyo'")
        self.insert()
        self.record(["title", "cents", "price AS amount"])
        self.record_rows()

    # Writes

    def rows(self, columns, bounds=None):
        """Return a VALUES list. Keys come from a small range, so that deleted ones return."""
        bounds = bounds or list(self.partitions().values()) or [0]
        keys = [bound + offset for bound in bounds for offset in range(KEYS_PER_PARTITION)]
        rows = []
        for key in self.random.sample(keys, self.pick([1, 1, 4])):
            values = []
            for column in columns:
                if column.place_in_key or column.is_partition_key:
                    values.append(column.value(key))
                elif not column.is_required and self.chance(0.1):
                    values.append("NULL")
                else:
                    values.append(column.value(next(self.numbers)))
            rows.append(f"({', '.join(values)})")
        return f"({', '.join(column.name for column in columns)}) VALUES {', '.join(rows)}"

    def one_row(self):
        column = self.pick(self.key() or self.columns())
        values = self.session.twin.execute(f"SELECT quote_nullable({column.name}::text) FROM {self.table} ORDER BY 1")
        return f"{column.name}::text = {self.pick(values)[0]}"

    def some_rows(self):
        return "true" if self.chance(0.4) else self.one_row()

    def target(self):
        """Return the table, or sometimes one of its partitions."""
        return self.pick([self.table, *self.partitions()]) if self.chance(0.3) else self.table

    def insert(self):
        self.run(f"INSERT INTO {self.table} {self.rows(self.columns())}")

    def copy_in(self):
        columns, _, rows = self.rows(self.columns()).partition(" VALUES ")
        with self.observer.cursor() as cursor, cursor.copy(f"COPY (VALUES {rows}) TO STDOUT") as copy:
            text = b"".join(copy).decode()
        self.run(f"COPY {self.table} {columns} FROM STDIN\n{text}")

    def merge(self):
        """PostgreSQL 14 refuses it in both databases."""
        key = self.pick(self.key())
        columns, _, rows = self.rows(self.columns()).partition(" VALUES ")
        values = ", ".join(f"given.{each.name}::{each.type}" for each in self.columns())
        self.run(
            f"MERGE INTO {self.table} t USING (VALUES {rows}) given {columns} "
            f"ON t.{key.name}::text = given.{key.name}::text "
            f"WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT {columns} VALUES ({values})"
        )

    def upsert(self):
        if self.shape == "deferrable key":  # ON CONFLICT does not support it
            self.insert()
            return
        column = self.pick(each for each in self.columns() if not each.place_in_key)
        key = ", ".join(each.name for each in self.key())
        self.run(
            f"INSERT INTO {self.table} {self.rows(self.columns())} "
            f"ON CONFLICT ({key}) DO UPDATE SET {column.name} = excluded.{column.name}"
        )

    def update(self):
        column = self.pick(each for each in self.columns() if not each.place_in_key and not each.is_partition_key)
        value = column.value(next(self.numbers))
        self.run(f"UPDATE {self.target()} SET {column.name} = {value} WHERE {self.some_rows()}")

    def update_key(self):
        column = self.pick(self.key())
        key = self.pick(self.partitions().values() or [0]) + self.random.randrange(KEYS_PER_PARTITION)
        self.run(f"UPDATE {self.table} SET {column.name} = {column.value(key)} WHERE {self.one_row()}")

    def delete(self):
        self.run(f"DELETE FROM {self.target()} WHERE {'true' if self.chance(0.1) else self.one_row()}")

    def truncate(self):
        self.run(f"TRUNCATE {self.table}")

    def empty_leftover(self):
        self.run(f"{self.pick(['DELETE FROM', 'TRUNCATE'])} {self.pick(self.model.leftovers)}")

    def write(self):
        inserts = [self.insert, self.copy_in, self.upsert, self.merge]
        self.pick([*inserts, self.update, self.update, self.update_key, self.delete])()

    # Harmless changes

    def lengthen_varchar(self):
        column = self.pick(each for each in self.columns() if each.type.startswith("character varying("))
        length = int(re.sub(r"\D", "", column.type))
        self.alter(f"ALTER {column.name} TYPE varchar({length + 10})")

    def rename_column(self):
        self.alter(f"RENAME {self.pick(self.columns()).name} TO {self.new_name('c')}")

    def add_column(self):
        default = self.pick(["", " DEFAULT 7", " NOT NULL DEFAULT 7"])
        self.alter(f"ADD {self.new_name('c')} {'integer' if default else self.pick(TYPES)}{default}")

    def rename_table(self):
        name = self.new_name("t")
        self.alter_name(f"RENAME TO {name}", f"{self.table.partition('.')[0]}.{name}")

    def set_schema(self):
        schema, _, name = self.table.partition(".")
        other = self.pick(each for each in SCHEMAS if each != schema)
        self.alter_name(f"SET SCHEMA {other}", f"{other}.{name}")

    def alter_name(self, action, name):
        if self.model.is_replaced:
            raise Refused  # only its name connects it with the recording
        self.run(f"ALTER TABLE {self.table} {action}")
        self.model.table = name
        self.model.names.add(name)
        self.model.is_name_known = False

    def free_range(self):
        if self.shape != "partitioned":
            raise Refused
        bound = self.pick(each for each in range(0, 600, 100) if each not in self.partitions().values())
        return bound, f"FOR VALUES FROM ({bound}) TO ({bound + 100})"

    def create_partition(self):
        self.run(f"CREATE TABLE shop.{self.new_name('p')} PARTITION OF {self.table} {self.free_range()[1]}")

    def attach_empty_partition(self):
        bound = self.attach_partition(has_rows=False)
        if self.chance(0.7):
            self.run(f"INSERT INTO {self.table} {self.rows(self.columns(), [bound])}")

    # Other changes

    def change_type(self):
        column = self.pick(each for each in self.columns() if not each.is_partition_key)
        types = KEY_TYPES if column.place_in_key else TYPES
        type = column.type if column.type in types and self.chance(0.2) else self.pick(types)
        number = f"(substring({column.name}::text FROM '[0-9]+')::int + {self.pick([0, 1])})"
        conversion = f" USING {types[type].format(number)}"
        using = self.pick(["", f" USING {column.name}::{type}", conversion, conversion])
        self.alter(f"ALTER {column.name} TYPE {type}{using}")

    def drop_column(self):
        columns = self.columns()
        if len(columns) <= 3:
            raise Refused
        self.alter(f"DROP {self.pick(columns).name}{self.pick(['', ' CASCADE'])}")

    def add_listed_name(self):
        taken = {column.name for column in self.columns()}
        name = self.pick(each.listed for each in self.model.fields if each.listed not in taken)
        self.alter(f"ADD {name} {self.pick(['integer DEFAULT 7', *TYPES])}")

    def drop_and_add_column(self):
        column = self.pick(self.columns())
        self.alter(f"DROP {column.name}, ADD {column.name} {column.type}")

    def swap_column_names(self):
        first, second = self.random.sample(self.columns(), 2)
        self.alter(f"RENAME {first.name} TO swapped")
        self.alter(f"RENAME {second.name} TO {first.name}")
        self.alter(f"RENAME swapped TO {second.name}")

    def replace_column(self):
        column = self.pick(self.columns())
        key = self.key()
        self.alter(f"ADD replacement {column.type}")
        self.run(f"UPDATE {self.table} SET replacement = {self.pick([column.name, column.name, column.value(7)])}")
        self.alter(f"DROP {column.name}")
        self.alter(f"RENAME replacement TO {column.name}")
        if column.place_in_key:
            self.add_key(key)

    def drop_key(self):
        query = "SELECT conname FROM pg_constraint WHERE conrelid = %s::regclass AND contype = 'p'"
        self.alter(f"DROP CONSTRAINT {self.pick(self.read_catalog(query))[0]}")

    def add_key(self, columns):
        deferrable = " DEFERRABLE" if self.shape == "deferrable key" else ""
        self.alter(f"ADD PRIMARY KEY ({', '.join(column.name for column in columns)}){deferrable}")

    def recreate_key(self):
        key = self.key()
        self.drop_key()
        self.add_key(key)

    def change_key(self):
        if self.key():
            self.drop_key()
        columns = self.columns()
        key = [each for each in columns if each.is_partition_key]
        others = [each for each in columns if each not in key and each.type in KEY_TYPES]
        key += self.random.sample(others, min(len(others), self.pick([1, 2]) - len(key)))
        self.random.shuffle(key)
        self.add_key(key)

    def replace_table(self):
        """Replace the table with a new one, by renaming both or by dropping the old one."""
        if not self.model.is_name_known:
            raise Refused  # nothing can know a name that came and went between two maintenances
        schema, _, name = self.table.partition(".")
        new = f"{schema}.{self.new_name('t')}"
        partitioning = "".join(f" PARTITION BY RANGE ({each.name})" for each in self.columns() if each.is_partition_key)
        self.run(f"CREATE TABLE {new} (LIKE {self.table} INCLUDING {self.pick(['ALL', 'INDEXES'])}){partitioning}")
        for bound in self.partitions().values():
            values = f"FOR VALUES FROM ({bound}) TO ({bound + 100})"
            self.run(f"CREATE TABLE shop.{self.new_name('p')} PARTITION OF {new} {values}")
        self.run(f"INSERT INTO {new} SELECT * FROM {self.table} WHERE {self.some_rows()}")
        if self.chance(0.5):
            self.run(f"DROP TABLE {self.table}{self.pick(['', ' CASCADE'])}")
        else:
            old = self.new_name("old")
            self.run(f"ALTER TABLE {self.table} RENAME TO {old}")
            self.model.leftovers.append(f"{schema}.{old}")
        self.run(f"ALTER TABLE {new} RENAME TO {name}")
        self.model.is_replaced = True
        for each in self.model.fields:
            each.numbers.clear()

    def attach_partition(self, has_rows=True):
        bound, values = self.free_range()
        name = f"shop.{self.new_name('p')}"
        self.run(f"CREATE TABLE {name} (LIKE {self.table}{self.pick(['', ' INCLUDING ALL'])})")
        if has_rows:
            self.run(f"INSERT INTO {name} {self.rows(self.columns(), [bound])}")
        self.alter(f"ATTACH PARTITION {name} {values}")
        return bound

    def detach_partition(self):
        name, bound = self.pick(self.partitions().items())
        self.alter(f"DETACH PARTITION {name}")
        if self.chance(0.3):
            self.run(f"DELETE FROM {name} WHERE {self.some_rows()}")
            self.alter(f"ATTACH PARTITION {name} FOR VALUES FROM ({bound}) TO ({bound + 100})")
        else:
            self.model.leftovers.append(name)

    def drop_partition(self):
        self.run(f"DROP TABLE {self.pick(self.partitions())}")

    def truncate_partition(self):
        """In the transaction that creates a partition, a TRUNCATE keeps its file, and so leaves no trace."""
        committed = {name for (name,) in self.writers[0].twin.execute(ALL_PARTITIONS)}
        self.run(f"TRUNCATE {self.pick(each for each in self.partitions() if each in committed)}")

    # The library's functions

    def record(self, listed=None):
        """Call `outbox_record_changes`, by default for the same fields as far as they exist."""
        if not self.key():
            raise Refused
        columns = self.columns()
        if listed is None:
            sources = [(each.name, self.sources(each, columns)[0]) for each in self.model.fields]
            listed = [f"{column.name} AS {name}" for name, column in sources if column]
        self.session.call(f"outbox_record_changes('{self.table}', 'products', 'product', '{{{','.join(listed)}}}')")
        numbers = {column.name: column.number for column in columns}
        words = [each.split() for each in listed]
        self.model.removed_fields |= {each.name for each in self.model.fields}
        self.model.fields = [Field(each[-1], each[0], {numbers[each[0]]}) for each in words]
        self.model.removed_fields -= {each.name for each in self.model.fields}
        self.model.is_replaced = False
        self.model.names = {self.table}
        self.model.is_name_known = True

    def record_other_columns(self):
        self.record([column.name for column in self.columns() if self.chance(0.6)])

    def stop(self):
        self.session.call(f"outbox_stop_recording('{self.table}')")

    def change_while_stopped(self):
        self.stop()
        self.pick([self.write, self.change_type, self.lengthen_varchar, self.drop_column, self.rename_table])()
        self.record()

    def record_rows(self):
        """Run the command, and remove the keys that it has given no new version, as the manual says."""
        self.trace.append(f"-- outbox record-rows {self.table}")
        arguments = ["record-rows", self.table, "--yes", "--rate", "0"]
        done = cached_cli.invoke(app, arguments, env={"DATABASE_URL": self.observer.url})
        assert done.exit_code == 0, f"{done.output} {done.exception!r}"
        floor = int(re.search(r"version above (\d+)", done.stdout)[1])
        self.consume()
        self.copy = {key: event for key, event in self.copy.items() if event[0] > floor}
        self.model.removed_fields.clear()

    # Steps

    def harmless_changes(self):
        changes = [self.lengthen_varchar, self.rename_column, self.add_column, self.rename_table, self.set_schema]
        if self.shape == "partitioned":
            changes += [self.create_partition, self.attach_empty_partition]
        return changes

    def all_changes(self):
        changes = [*self.harmless_changes(), *[self.change_type] * 6, self.truncate]
        changes += [self.drop_column, self.add_listed_name, self.drop_and_add_column]
        changes += [self.swap_column_names, self.replace_column, self.replace_table]
        changes += [self.drop_key, self.recreate_key, self.change_key]
        changes += [self.record, self.record_other_columns, self.stop, self.change_while_stopped]
        if self.shape == "partitioned":
            changes += [self.attach_partition, self.detach_partition, self.drop_partition, self.truncate_partition] * 2
            changes.append(partial(self.attach_partition, has_rows=False))
        return changes

    def take_old_snapshot(self):
        """Begin a transaction that has no lock on the table, so that migrations can pass it."""
        if not self.has_old_snapshot and self.chance(0.4):
            self.old.run(f"BEGIN ISOLATION LEVEL {self.pick(['REPEATABLE READ', 'SERIALIZABLE'])}; SELECT 1")
            self.has_old_snapshot = True

    def migrate(self, changes, count):
        self.take_old_snapshot()
        if self.chance(0.1):
            self.run(f"VACUUM FULL {self.target()}")
            return
        with self.transaction(self.migrator, end="ROLLBACK" if self.chance(0.1) else "COMMIT"):
            if self.shape == "deferrable key":  # PostgreSQL alters no table that has deferred trigger events
                self.run("SET CONSTRAINTS ALL IMMEDIATE")
            for _ in range(count):
                if self.chance(0.15):
                    self.write()
                self.pick(changes)()
            if self.chance(0.15):
                self.write()

    def write_somewhere(self):
        end = "ROLLBACK" if self.chance(0.1) else "COMMIT"
        if self.has_old_snapshot and self.chance(0.6):
            self.has_old_snapshot = False
            with self.transaction(self.old, begin=None, end=end):
                self.write()
            return
        is_new = self.chance(0.15)
        session = self.open("new") if is_new else self.pick(self.writers)
        if self.chance(0.1):
            with self.transaction(session, end=end):
                self.pick([self.truncate, self.empty_leftover])()
        else:
            begin = self.pick(["BEGIN"] * 4 + ["BEGIN ISOLATION LEVEL SERIALIZABLE"])
            with self.transaction(session, begin, end):
                for _ in range(self.pick([1, 1, 2])):
                    self.write()
        if is_new:
            session.close()

    def parts(self):
        """Return the lower bound of each relation that holds rows."""
        return self.partitions() if self.shape == "partitioned" else {self.table: 0}

    def count(self, relation):
        return self.migrator.twin.value(f"SELECT count(*) FROM {relation}")

    def empty_parts(self):
        return {name: bound for name, bound in self.parts().items() if not self.count(name)}

    def fill(self, parts):
        """Commit an insert into each of these parts."""
        for name, bound in parts.items():
            before = self.count(name)
            for _ in range(20):
                with self.transaction(self.pick(self.writers)):
                    if before > KEYS_PER_PARTITION // 2:
                        self.run(f"DELETE FROM {name}")
                    self.run(f"INSERT INTO {self.table} {self.rows(self.columns(), [bound])}")
                if self.count(name) != before:
                    break

    def repair(self):
        """Apply the remedy, after which the copy must be equal and nothing may be reported."""
        if not self.key():
            with self.transaction(self.migrator):
                self.change_key()
        if not self.key():
            self.alter(f"ADD {self.new_name('c')} int")
            self.run(f"DELETE FROM {self.table}")
            self.change_key()
        table = self.reported()
        if self.chance(0.5) or (table and (table.fault or not table.is_recorded)):
            self.record()
            self.check()
        self.record_rows()
        self.check(is_healthy=True)

    # The oracle

    def consume(self):
        for key, version, type, data in self.observer.execute("DELETE FROM outbox RETURNING key, version, type, data"):
            payload = json.loads(data) if type == "product.saved" else None
            newest, known = self.copy.get(key, (0, None))
            assert version != newest or payload == known, f"key {key} has two states with one version"
            if version > newest:
                self.copy[key] = version, payload

    @staticmethod
    def sources(field, columns):
        """Return the columns that may fill a field. None means that it is left out."""
        if named := [column for column in columns if column.name == field.listed]:
            return named
        former = [column for column in columns if column.number in field.numbers]
        return former if 0 < len(former) == len(field.numbers) else [*former, None]

    def correct_copies(self):
        """Return the table as a copy would have it. There are several if two columns have had a listed name."""
        columns = self.columns()
        key = self.key()
        rows = [
            {column: encode(value, column.type) for column, value in zip(columns, row, strict=True)}
            for row in self.observer.execute(f"SELECT * FROM {self.table}", prepare=False)
        ]
        names = [each.name for each in self.model.fields]
        return [
            {
                encode_key([row[column] for column in key]): {
                    name: row[column] for name, column in zip(names, sources, strict=True) if column
                }
                for row in rows
            }
            for sources in itertools.product(*(self.sources(each, columns) for each in self.model.fields))
        ]

    def reported(self):
        """Return the recording if it has a problem, or else None. A consumer is taken to read the topic."""
        [table] = recorded_tables(self.observer, "public")
        if not any(table_problems([table], read_topics={"products"})):
            assert table.name == self.table
            return None
        assert table.name in self.model.names, f"the wrong table is reported: {table}"
        return table

    def maintain(self):
        self.trace.append("-- maintenance")
        self.observer.maintain()
        self.model.is_name_known = True

    def check(self, is_healthy=False):
        self.maintain()
        self.consume()
        if table := self.reported():
            self.trace.append(f"-- reported: {table.fault or table.stale or 'it or some rows are not recorded'}")
            assert not is_healthy, f"a healthy table is reported: {table}"
            return
        assert self.key(), "a table without a primary key is not reported"
        copy = {
            key: {name: value for name, value in payload.items() if name not in self.model.removed_fields}
            for key, (_, payload) in self.copy.items()
            if payload is not None
        }
        correct = self.correct_copies()
        if copy not in correct:
            assert copy == correct[0], "a wrong copy is not reported"


@pytest.fixture(scope="module")
def role(postgres_url):
    """The tables' owner, who is not a superuser."""
    name = f"owner_{secrets.token_hex(4)}"
    with connect(postgres_url, autocommit=True) as server:
        server.execute(f"CREATE ROLE {name}")
        yield name
        server.execute(f"DROP ROLE {name}")


@pytest.fixture
def history(seed, role, database_url, empty_database_url, monkeypatch):
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda _: None)
    urls = database_url, empty_database_url
    for url in urls:
        with connect(url) as db:
            db.execute(f"GRANT CREATE ON SCHEMA public TO {role}")
            for schema in SCHEMAS:
                db.execute(f"CREATE SCHEMA {schema} AUTHORIZATION {role}")
            if url == database_url:
                db.execute(f"GRANT INSERT, SELECT (event_id) ON outbox TO {role}")
                db.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_recordings TO {role}")
                db.execute(LOG_DDL)
    with ExitStack() as stack:
        history = History(seed, urls, role, stack)
        yield history
        print("\n".join(history.trace))


def seeds(quick, total):
    """Return the parameters. The histories of CI are shorter."""
    return [
        *(pytest.param(seed, 12, id=str(seed)) for seed in range(quick)),
        *(pytest.param(seed, 30, id=str(seed), marks=pytest.mark.extended) for seed in range(quick, total)),
    ]


@pytest.mark.parametrize(("seed", "steps"), seeds(4, 100))
def test_no_statement_fails_and_a_wrong_copy_is_reported(history, steps):
    history.create()
    history.check(is_healthy=True)
    for _ in range(steps):
        history.migrate(history.all_changes(), count=history.pick([1, 1, 1, 2, 3]))
        if history.chance(0.5):  # the trigger function is not renewed yet
            history.write_somewhere()
        history.check()
        for _ in range(history.pick([0, 1, 1, 2])):
            history.write_somewhere()
            history.check()
        if history.reported() and history.chance(0.7):
            history.repair()


@pytest.mark.parametrize(("seed", "steps"), seeds(2, 24))
def test_harmless_changes_are_never_reported(history, steps):
    history.create()
    for _ in range(steps // 2):
        history.migrate(history.harmless_changes(), count=1)
        if history.chance(0.5):
            history.write_somewhere()
        history.check(is_healthy=True)
        history.write_somewhere()
        history.check(is_healthy=True)
        # An emptied partition that is newer than the call looks truncated after VACUUM FULL.
        history.fill(history.empty_parts() or dict([history.pick(history.parts().items())]))
        history.check(is_healthy=True)
