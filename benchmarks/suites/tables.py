"""The cost of a recorded table's trigger, and the time to seed a copy of the table.

* One-row transactions record no event, increment a version and call `record`, or leave the event to the trigger. Each
  variant has its own table. They alternate in short slices, because COMMIT latency varies with other disk activity.
  No relay runs during these writes.
* Single statements are compared with a baseline while a relay runs; see `_COMPARISONS`. Their duration is the CPU time
  of their PostgreSQL backend, which depends less on the machine's load than the elapsed time does.
* Two writes that cannot use cached plans are compared with 0.7.0 in the same way: a connection's first, and one after a
  migration. No relay runs, because it would renew the trigger function.
* The seed runs ``outbox record-rows`` through a relay and a worker into another database, and ends when the copy has
  the last row. It has no baseline and takes longer than the rest, so only the first round includes it.

Requires Linux.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

import alembic.command
import psycopg
import redis
import sqlalchemy
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

from benchmarks.harness.environments import Unavailable, running
from benchmarks.harness.measure import Bench, Measurement, value
from benchmarks.harness.pipeline import poll_progress
from benchmarks.harness.processes import cpu_seconds, memory_bytes
from benchmarks.suites.outboxes import OURS
from outbox import Event, record
from outbox.postgres import schema

_SLICES = 10
_WARMUP_TRANSACTIONS = 20
_PROBE_INTERVAL_SECONDS = 0.1
_PROBE_TIMEOUT_MS = 60_000
#: Makes a payload of about 200 bytes.
_NAME = "x" * 170
_STATEMENTS = {
    "UPDATE": "UPDATE {table} SET cents = %(cents)s{increment} WHERE id = %(id)s",
    "INSERT": "INSERT INTO {table} (id, name, cents) VALUES (%(id)s, %(name)s, %(cents)s)",
}
_NAMED_PARAMETERS = {name: f":{name}" for name in ("id", "name", "cents")}
_CHECKSUM = "SELECT ARRAY[count(*), sum(hashtext((id, name, cents)::text))] FROM products"

#: The schema revision of version 0.7.0.
_OLD_REVISION = "outbox_0018"
#: What today's relay needs to list the recorded tables in that schema. No write calls these functions.
_OLD_SCHEMA_STUBS = """
    ALTER TABLE outbox_recordings ADD changed bigint NOT NULL DEFAULT 0, ADD slow text;
    CREATE FUNCTION _outbox_differences(jsonb, jsonb) RETURNS text RETURN NULL
"""
_BULK_SLICES = 2
_PARTITIONS = 4
_BULK_UPDATE = "UPDATE {table} SET cents = cents + 1"
_BULK_UNLISTED = "UPDATE {table} SET views = views + 1"
_UNCACHED_UPDATE = "UPDATE recorded SET cents = cents + 1 WHERE id = 1"
_UNCACHED_WRITES_PER_SLICE = 3
#: The least work that records the same events: one INSERT, with a constant version and IDs that need no random bytes.
_DIRECT_INSERT = """
    WITH changed AS (UPDATE {table} SET cents = cents + 1 RETURNING tableoid AS part, *)
    INSERT INTO outbox (event_id, topic, type, key, version, data)
    SELECT encode(oidsend(part) || int8send(id) || int4send(cents), 'hex')::uuid, 'direct', 'product.saved', id::text,
        1, convert_to(json_build_object('name', name, 'cents', cents)::text, 'UTF8')
    FROM changed
"""

_Connection = psycopg.Connection[Any]


@dataclass(frozen=True)
class _Variant:
    """`table` is also the name of the topic. `role` is as in `Bench.measure`."""

    name: str
    table: str
    role: str


_NO_EVENT = _Variant("no event", "plain", "baseline")
_RECORD = _Variant("record", "versioned", "peer")
_TRIGGER = _Variant("trigger", "recorded", "")
_VARIANTS = (_NO_EVENT, _RECORD, _TRIGGER)


@dataclass(frozen=True)
class _Comparison:
    """A statement on a recorded table.

    Attributes:
        statement: A one-row statement has the key as its parameter.
        baseline: ``0.7.0`` runs the statement with that version's triggers, ``no event`` runs it on a table without
            triggers, and ``direct insert`` runs `_DIRECT_INSERT` there.
        events_per_row: How many events the trigger must record.
    """

    name: str
    statement: str
    baseline: Literal["0.7.0", "no event", "direct insert"]
    is_partitioned: bool = False
    events_per_row: int = 1


_COMPARISONS = (
    _Comparison("one-row UPDATE", f"{_BULK_UPDATE} WHERE id = %s", "0.7.0"),
    _Comparison("one-row INSERT", "INSERT INTO {table} VALUES (-%s::bigint, repeat('x', 170), 0)", "0.7.0"),
    _Comparison("one-row DELETE", "DELETE FROM {table} WHERE id = -%s::bigint", "0.7.0"),
    _Comparison("one-row UPDATE of an unlisted column", f"{_BULK_UNLISTED} WHERE id = %s", "0.7.0", events_per_row=0),
    _Comparison("one-row UPDATE, partitioned", f"{_BULK_UPDATE} WHERE id = %s", "0.7.0", is_partitioned=True),
    _Comparison("bulk UPDATE", _BULK_UPDATE, "0.7.0"),
    _Comparison("bulk UPDATE of an unlisted column", _BULK_UNLISTED, "0.7.0", events_per_row=0),
    _Comparison("bulk UPDATE, partitioned", _BULK_UPDATE, "0.7.0", is_partitioned=True),
    _Comparison("bulk UPDATE", _BULK_UPDATE, "direct insert"),
    _Comparison("bulk UPDATE of an unlisted column", _BULK_UNLISTED, "no event", events_per_row=0),
    _Comparison("bulk UPDATE, partitioned", _BULK_UPDATE, "direct insert", is_partitioned=True),
)


def run(bench: Bench) -> None:
    """Measure one round. A bulk UPDATE has `bench.events` rows, and the seed ten times as many.

    Raises:
        Unavailable: A write recorded no event, or the seed failed.
    """
    with _database(bench, "writes", "outbox") as (url, db):
        for variant in _VARIANTS:
            _create_table(db, variant.table, bench.events)
        db.execute("ALTER TABLE versioned ADD version bigint NOT NULL DEFAULT 1")
        _record_changes(db, _TRIGGER.table)
        writes = _measure_transactions(bench, url)
        recorded = dict(db.execute("SELECT topic, count(*) FROM outbox GROUP BY topic").fetchall())
        if recorded != {_RECORD.table: writes, _TRIGGER.table: writes}:
            raise Unavailable(f"expected one event per written row, found {recorded}")
    _measure_statements(bench)
    _measure_uncached_writes(bench)
    if bench.round == 0:
        _measure_seed(bench, rows=10 * bench.events)


@contextmanager
def _database(
    bench: Bench, name: str, branch: schema.Branch, migrate: Callable[[str, schema.Branch], object] = schema.upgrade
) -> Iterator[tuple[str, _Connection]]:
    """Create a database with the outbox's or the consumer's tables, and yield its URL and a connection."""
    server = conninfo_to_dict(bench.postgres)
    url = f"postgresql://{server['user']}@{server['host']}:{server['port']}/{name}"
    with psycopg.connect(bench.postgres, autocommit=True) as admin:
        admin.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
        migrate(url, branch)
        with psycopg.connect(url, autocommit=True) as db:
            yield url, db
        # Otherwise autovacuum would visit it during a later measurement.
        admin.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


def _migrate_to_old_revision(url: str, branch: schema.Branch) -> None:
    """Install the schema of 0.7.0. Label it as current, because the relay refuses an older revision."""
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(url))
    config = schema._config(branch, "public")
    with engine.begin() as connection:
        config.attributes["connection"] = connection
        alembic.command.upgrade(config, _OLD_REVISION)
        connection.exec_driver_sql(_OLD_SCHEMA_STUBS)
        connection.exec_driver_sql("UPDATE outbox_schema_version SET version_num = %s", (schema.head(branch),))
    engine.dispose()


def _create_table(db: _Connection, name: str, rows: int, *, is_partitioned: bool = False) -> None:
    table = sql.Identifier(name)
    create = sql.SQL("CREATE TABLE {} (id bigint PRIMARY KEY, name text, cents int, views int DEFAULT 0)").format(table)
    if is_partitioned:
        db.execute(create + sql.SQL(" PARTITION BY HASH (id)"))
        partition = sql.SQL("CREATE TABLE {} PARTITION OF {} FOR VALUES WITH (MODULUS {}, REMAINDER {})")
        for number in range(_PARTITIONS):
            db.execute(partition.format(sql.Identifier(f"{name}_{number}"), table, _PARTITIONS, number))
    else:
        db.execute(create)
    if rows:
        fill = sql.SQL("INSERT INTO {} SELECT n, %s, -n FROM generate_series(1, %s) n").format(table)
        db.execute(fill, (_NAME, rows))
        db.execute(sql.SQL("VACUUM ANALYZE {}").format(table))


def _record_changes(db: _Connection, table: str) -> None:
    db.execute("SELECT outbox_record_changes(%s, %s, 'product', ARRAY['name', 'cents'])", (table, table))


def _measure_transactions(bench: Bench, url: str) -> int:
    """Measure each client, statement and variant. Return the number of writes per variant."""
    count = max(2, bench.events // 50 // _SLICES)
    numbers = {variant: itertools.count() for variant in _VARIANTS}

    def write(transaction: Callable[[dict[str, Any]], None], verb: str, variant: _Variant, times: int) -> None:
        for n in itertools.islice(numbers[variant], times):
            key = 1 + (n % bench.events if verb == "UPDATE" else n + bench.events)
            transaction({"id": key, "name": _NAME, "cents": n})

    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(url))
    with psycopg.connect(url) as connection:
        clients = {"SQLAlchemy": partial(_with_sqlalchemy, engine), "psycopg": partial(_with_psycopg, connection)}
        for client, verb in itertools.product(clients, _STATEMENTS):
            transactions = {variant: clients[client](_statement(verb, variant), variant) for variant in _VARIANTS}
            for variant in _VARIANTS:
                write(transactions[variant], verb, variant, _WARMUP_TRANSACTIONS)
            for variant in bench.order(_VARIANTS) * _SLICES:
                # A checkpoint would charge the next slice for full-page images.
                with bench.measure(f"{client}, {verb}: {variant.name}", role=variant.role, flush=False) as measurement:
                    write(transactions[variant], verb, variant, count)
                    measurement.events = count
    engine.dispose()
    return next(numbers[_TRIGGER])


def _statement(verb: str, variant: _Variant) -> str:
    if variant is _RECORD:
        return _STATEMENTS[verb].format(table=variant.table, increment=", version = version + 1") + " RETURNING version"
    return _STATEMENTS[verb].format(table=variant.table, increment="")


def _with_sqlalchemy(engine: sqlalchemy.Engine, statement: str, variant: _Variant) -> Callable[[dict[str, Any]], None]:
    clause = sqlalchemy.text(statement % _NAMED_PARAMETERS)

    def transaction(row: dict[str, Any]) -> None:
        with engine.begin() as connection:
            result = connection.execute(clause, row)
            if variant is _RECORD:
                record(connection, _event(row, result.scalar_one()))

    return transaction


def _with_psycopg(connection: _Connection, statement: str, variant: _Variant) -> Callable[[dict[str, Any]], None]:
    def transaction(row: dict[str, Any]) -> None:
        cursor = connection.execute(statement, row)
        if variant is _RECORD:
            [(version,)] = cursor
            record(connection, _event(row, version))
        connection.commit()

    return transaction


def _event(row: dict[str, Any], version: int) -> Event:
    payload = {"name": row["name"], "cents": row["cents"]}
    return Event(topic=_RECORD.table, type="product.saved", key=str(row["id"]), version=version, payload=payload)


@dataclass
class _Probe:
    """Times events on another topic, from the start of their transaction until they can be read from Redis."""

    db: _Connection
    client: redis.Redis
    key_prefix: str
    delays_ms: list[float] = field(default_factory=list)
    last_entry: bytes = b"0"

    def send(self) -> None:
        """Time one event, then pause."""
        started = time.perf_counter()
        with self.db.transaction():
            record(self.db, Event(topic="probes", type="probe.sent", payload={}))
        streams: Any = self.client.xread({self.key_prefix + "{probes}": self.last_entry}, block=_PROBE_TIMEOUT_MS)
        if not streams:
            raise Unavailable("the relay did not publish a probe")
        self.delays_ms.append(1000 * (time.perf_counter() - started))
        [(_, [(self.last_entry, _)])] = streams
        time.sleep(_PROBE_INTERVAL_SECONDS)


@dataclass(frozen=True)
class _Side:
    """One side of a comparison. `probe` belongs to the database in which the statement runs."""

    label: str
    role: str
    probe: _Probe
    statement: str
    events_per_row: int


def _label(statement: str, baseline: str, role: str) -> str:
    """Return a side's label. It includes the baseline, because a statement can have several."""
    return f"{statement} against {baseline}: {role or 'trigger'}"


def _measure_uncached_writes(bench: Bench) -> None:
    with (
        _database(bench, "current", "outbox") as current,
        _database(bench, "old", "outbox", _migrate_to_old_revision) as old,
    ):
        sides = bench.order([("baseline", *old), ("", *current)])
        turns = sides * _SLICES * _UNCACHED_WRITES_PER_SLICE
        for _, _, db in sides:
            _create_table(db, "recorded", bench.events)
            _record_changes(db, "recorded")
        for role, url, _ in turns:
            with psycopg.connect(url, autocommit=True) as db:
                _measure_uncached_write(bench, "one-row UPDATE, a connection's first", role, db)
        for _, _, db in sides:
            db.execute("ALTER TABLE recorded RENAME name TO title")
            with db.transaction(force_rollback=True):
                db.execute(_UNCACHED_UPDATE)  # warms up the connection
        for role, _, db in turns:
            with db.transaction(force_rollback=True):
                _measure_uncached_write(bench, "one-row UPDATE after a migration, rolled back", role, db)


def _measure_uncached_write(bench: Bench, name: str, role: str, db: _Connection) -> None:
    label = _label(name, "0.7.0", role)
    with _measure_backend(bench, label, role, db, flush=False) as measurement:
        measurement.events = db.execute(_UNCACHED_UPDATE).rowcount
    # Counting the events beforehand would fill a new connection's caches.
    latest = "SELECT (convert_from(data, 'UTF8')::json ->> 'cents')::int FROM outbox ORDER BY version DESC LIMIT 1"
    if db.execute(latest).fetchone() != db.execute("SELECT cents FROM recorded WHERE id = 1").fetchone():
        raise Unavailable(f"{label} recorded no event")


def _measure_statements(bench: Bench) -> None:
    with (
        _database_with_relay(bench, "current", schema.upgrade) as current,
        _database_with_relay(bench, "old", _migrate_to_old_revision) as old,
    ):
        _create_table(current.db, "plain", bench.events)
        _create_table(current.db, "plain_partitioned", bench.events, is_partitioned=True)
        for comparison in _COMPARISONS:
            sides = bench.order(_sides(comparison, current, old))
            if "%s" in comparison.statement:
                _compare_one_row(bench, sides)
            else:
                _compare_bulk(bench, sides)


@contextmanager
def _database_with_relay(bench: Bench, name: str, migrate: Callable[[str, schema.Branch], object]) -> Iterator[_Probe]:
    """Create a database with two recorded tables, and yield its probe once its relay is publishing."""
    key_prefix = f"{name}:"
    with (
        _database(bench, name, "outbox", migrate) as (url, db),
        redis.Redis.from_url(bench.valkey, socket_timeout=None) as client,
        running("outbox relay", OURS.environment(url, bench.valkey, OUTBOX_KEY_PREFIX=key_prefix)),
    ):
        _create_table(db, "recorded", bench.events)
        _create_table(db, "recorded_partitioned", bench.events, is_partitioned=True)
        _record_changes(db, "recorded")
        _record_changes(db, "recorded_partitioned")
        probe = _Probe(db, client, key_prefix)
        probe.send()
        yield probe


def _sides(comparison: _Comparison, current: _Probe, old: _Probe) -> tuple[_Side, _Side]:
    """Return the baseline and the trigger."""
    suffix = "_partitioned" if comparison.is_partitioned else ""
    statement = comparison.statement.format(table=f"recorded{suffix}")
    label = partial(_label, comparison.name, comparison.baseline)
    trigger = _Side(label(""), "", current, statement, comparison.events_per_row)
    baseline = replace(trigger, label=label("baseline"), role="baseline")
    if comparison.baseline == "0.7.0":
        return replace(baseline, probe=old), trigger
    if comparison.baseline == "direct insert":
        return replace(baseline, statement=_DIRECT_INSERT.format(table=f"plain{suffix}")), trigger
    return replace(baseline, statement=comparison.statement.format(table=f"plain{suffix}")), trigger


def _compare_one_row(bench: Bench, sides: list[_Side]) -> None:
    count = max(2, bench.events // 20 // _SLICES)
    with _checking_events(sides, rows=_WARMUP_TRANSACTIONS + count * _SLICES):
        keys = {side.label: itertools.count(1) for side in sides}
        for side in sides:
            for key in itertools.islice(keys[side.label], _WARMUP_TRANSACTIONS):
                side.probe.db.execute(side.statement, (key,))
        for side in sides * _SLICES:
            with _measure_backend(bench, side.label, side.role, side.probe.db, flush=False) as measurement:
                for key in itertools.islice(keys[side.label], count):
                    measurement.events += side.probe.db.execute(side.statement, (key,)).rowcount


def _compare_bulk(bench: Bench, sides: list[_Side]) -> None:
    for side in sides * _BULK_SLICES:
        side.probe.send()  # waits until the relay has published the previous statement's events
        side.probe.db.execute("VACUUM ANALYZE")  # so that autovacuum does not run during the measurement
        with (
            _checking_events([side], rows=bench.events),
            _measure_backend(bench, side.label, side.role, side.probe.db, flush=True) as measurement,
        ):
            measurement.events = side.probe.db.execute(side.statement).rowcount


@contextmanager
def _measure_backend(bench: Bench, label: str, role: str, db: _Connection, *, flush: bool) -> Iterator[Measurement]:
    backend = db.info.backend_pid
    with bench.measure(label, role=role, flush=flush) as measurement:
        before = cpu_seconds(backend)
        yield measurement
        measurement.seconds = cpu_seconds(backend) - before


@contextmanager
def _checking_events(sides: list[_Side], rows: int) -> Iterator[None]:
    """Raise `Unavailable` unless the block records the events of `rows` rows in each side's database."""
    count = "SELECT count(*) FROM outbox"
    before = [value(side.probe.db, count) for side in sides]
    yield
    for side, earlier in zip(sides, before, strict=True):
        recorded = value(side.probe.db, count) - earlier
        if recorded != rows * side.events_per_row:
            raise Unavailable(f"{side.label} recorded {recorded} events for {rows} rows")


def _measure_seed(bench: Bench, rows: int) -> None:
    with ExitStack() as stack:
        catalog_url, catalog = stack.enter_context(_database(bench, "catalog", "outbox"))
        store_url, store = stack.enter_context(_database(bench, "store", "consumer"))
        client = stack.enter_context(redis.Redis.from_url(bench.valkey, socket_timeout=None))
        _create_table(catalog, "products", rows)
        _create_table(store, "products", 0)
        _record_changes(catalog, "products")
        producer = OURS.environment(catalog_url, bench.valkey, OUTBOX_KEY_PREFIX="seed:")
        consumer = producer | {"DATABASE_URL": store_url}
        processes = {
            "relay": stack.enter_context(running("outbox relay", producer)),
            "worker": stack.enter_context(running("consumer run benchmarks.workload.store:store", consumer)),
        }
        # Rows arrive in key order, and counting them would load the server.
        last_key = partial(value, store, "SELECT coalesce(max(id), 0) FROM products")
        catalog.execute("UPDATE products SET cents = 0 WHERE id = 1")
        if not list(poll_progress(last_key, 1)):
            raise Unavailable("the relay or the worker did not start")

        probe = _Probe(catalog, client, "seed:")
        with bench.measure("seed", role="alone") as measurement:
            before = {name: cpu_seconds(pid) for name, pid in processes.items()}
            measurement.details = _record_rows(producer, probe, rows)
            for key, _ in poll_progress(last_key, rows):
                if key < rows:
                    probe.send()
            measurement.events = rows
            measurement.details["longest_probe_ms"] = max(probe.delays_ms)
            for name, pid in processes.items():
                measurement.details[f"{name}_cpu_us"] = 1e6 * (cpu_seconds(pid) - before[name]) / rows
        if value(store, _CHECKSUM) != value(catalog, _CHECKSUM):
            raise Unavailable("the copy differs from the table")


def _record_rows(environment: Mapping[str, str], probe: _Probe, rows: int) -> dict[str, float]:
    """Run the command while sending probes. Return its duration, peak memory and CPU time per row."""
    arguments = ["outbox", "record-rows", "products", "--yes", "--rate", "0"]
    started = time.perf_counter()
    memory = 0
    cpu = 0.0
    with subprocess.Popen(arguments, env=environment, stdout=sys.__stderr__) as command:
        try:
            while command.poll() is None:
                memory = max(memory, memory_bytes(command.pid))
                cpu = max(cpu, cpu_seconds(command.pid))
                probe.send()
        finally:
            command.kill()  # without a relay, it would wait forever
    if command.returncode:
        raise Unavailable(f"record-rows exited with code {command.returncode}")
    return {
        "command_seconds": time.perf_counter() - started,
        "command_memory_mb": memory / 1e6,
        "command_cpu_us": 1e6 * cpu / rows,
    }
