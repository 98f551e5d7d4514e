"""The cost of a recorded table's trigger, and the time to seed a copy of the table.

* One-row transactions record no event, increment a version and call `record`, or leave the event to the trigger. Each
  variant has its own table. They alternate in short slices, because COMMIT latency varies with other disk activity.
  No relay runs during these writes.
* Single statements run beside a relay, and the bulk ones have a baseline; see `_COMPARISONS`. Their duration is the CPU
  time of their PostgreSQL backend, which depends less on the machine's load than the elapsed time does.
* Two writes that cannot use cached plans are timed in the same way: a connection's first, and one after a migration.
  No relay runs, because it would renew the trigger function.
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
from dataclasses import dataclass, field
from functools import partial
from typing import Any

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
class _Statement:
    """A statement on a recorded table.

    Attributes:
        text: A one-row statement has the key as its parameter.
        events_per_row: How many events the trigger must record.
    """

    name: str
    text: str
    is_partitioned: bool = False
    events_per_row: int = 1

    def on(self, table: str) -> str:
        """Return the SQL for `table`, or for its partitioned counterpart."""
        suffix = "_partitioned" if self.is_partitioned else ""
        return self.text.format(table=table + suffix)


_ONE_ROW_STATEMENTS = (
    _Statement("one-row UPDATE", f"{_BULK_UPDATE} WHERE id = %s"),
    _Statement("one-row INSERT", "INSERT INTO {table} VALUES (-%s::bigint, repeat('x', 170), 0)"),
    _Statement("one-row DELETE", "DELETE FROM {table} WHERE id = -%s::bigint"),
    _Statement("one-row UPDATE of an unlisted column", f"{_BULK_UNLISTED} WHERE id = %s", events_per_row=0),
    _Statement("one-row UPDATE, partitioned", f"{_BULK_UPDATE} WHERE id = %s", is_partitioned=True),
)
#: Each bulk statement, and its baseline on a table without triggers.
_COMPARISONS = (
    (_Statement("bulk UPDATE", _BULK_UPDATE), _Statement("direct insert", _DIRECT_INSERT)),
    (
        _Statement("bulk UPDATE of an unlisted column", _BULK_UNLISTED, events_per_row=0),
        _Statement("no event", _BULK_UNLISTED, events_per_row=0),
    ),
    (
        _Statement("bulk UPDATE, partitioned", _BULK_UPDATE, is_partitioned=True),
        _Statement("direct insert", _DIRECT_INSERT, is_partitioned=True),
    ),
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
def _database(bench: Bench, name: str, branch: schema.Branch) -> Iterator[tuple[str, _Connection]]:
    """Create a database with the outbox's or the consumer's tables, and yield its URL and a connection."""
    server = conninfo_to_dict(bench.postgres)
    url = f"postgresql://{server['user']}@{server['host']}:{server['port']}/{name}"
    with psycopg.connect(bench.postgres, autocommit=True) as admin:
        admin.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
        schema.upgrade(url, branch)
        with psycopg.connect(url, autocommit=True) as db:
            yield url, db
        # Otherwise autovacuum would visit it during a later measurement.
        admin.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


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


def _measure_uncached_writes(bench: Bench) -> None:
    writes = _SLICES * _UNCACHED_WRITES_PER_SLICE
    with _database(bench, "uncached", "outbox") as (url, db):
        _create_table(db, "recorded", bench.events)
        _record_changes(db, "recorded")
        for _ in range(writes):
            with psycopg.connect(url, autocommit=True) as new_connection:
                _measure_uncached_write(bench, "one-row UPDATE, a connection's first", new_connection)
        db.execute("ALTER TABLE recorded RENAME name TO title")
        with db.transaction(force_rollback=True):
            db.execute(_UNCACHED_UPDATE)  # warms up the connection
        for _ in range(writes):
            with db.transaction(force_rollback=True):
                _measure_uncached_write(bench, "one-row UPDATE after a migration, rolled back", db)


def _measure_uncached_write(bench: Bench, label: str, db: _Connection) -> None:
    with _measure_backend(bench, label, "alone", db, flush=False) as measurement:
        measurement.events = db.execute(_UNCACHED_UPDATE).rowcount
    # Counting the events beforehand would fill a new connection's caches.
    latest = "SELECT (convert_from(data, 'UTF8')::json ->> 'cents')::int FROM outbox ORDER BY version DESC LIMIT 1"
    if db.execute(latest).fetchone() != db.execute("SELECT cents FROM recorded WHERE id = 1").fetchone():
        raise Unavailable(f"{label} recorded no event")


def _measure_statements(bench: Bench) -> None:
    key_prefix = "statements:"
    with (
        _database(bench, "statements", "outbox") as (url, db),
        redis.Redis.from_url(bench.valkey, socket_timeout=None) as client,
        running("outbox relay", OURS.environment(url, bench.valkey, OUTBOX_KEY_PREFIX=key_prefix)),
    ):
        for table in ("recorded", "plain"):
            _create_table(db, table, bench.events)
            _create_table(db, f"{table}_partitioned", bench.events, is_partitioned=True)
        _record_changes(db, "recorded")
        _record_changes(db, "recorded_partitioned")
        probe = _Probe(db, client, key_prefix)
        probe.send()  # waits until the relay is publishing
        for statement in _ONE_ROW_STATEMENTS:
            _measure_one_row(bench, db, statement)
        for statement, baseline in _COMPARISONS:
            _compare_bulk(bench, probe, statement, baseline)


def _measure_one_row(bench: Bench, db: _Connection, statement: _Statement) -> None:
    count = max(2, bench.events // 20)
    query = statement.on("recorded")
    keys = itertools.count(1)
    with _checking_events(db, statement, rows=_WARMUP_TRANSACTIONS + count):
        for key in itertools.islice(keys, _WARMUP_TRANSACTIONS):
            db.execute(query, (key,))
        with _measure_backend(bench, statement.name, "alone", db, flush=False) as measurement:
            for key in itertools.islice(keys, count):
                measurement.events += db.execute(query, (key,)).rowcount


def _compare_bulk(bench: Bench, probe: _Probe, trigger: _Statement, baseline: _Statement) -> None:
    sides = bench.order([(baseline, "plain", "baseline"), (trigger, "recorded", "")])
    for statement, table, role in sides * _BULK_SLICES:
        label = f"{trigger.name} against {baseline.name}: {role or 'trigger'}"
        probe.send()  # waits until the relay has published the previous statement's events
        probe.db.execute("VACUUM ANALYZE")  # so that autovacuum does not run during the measurement
        with (
            _checking_events(probe.db, statement, rows=bench.events),
            _measure_backend(bench, label, role, probe.db, flush=True) as measurement,
        ):
            measurement.events = probe.db.execute(statement.on(table)).rowcount


@contextmanager
def _measure_backend(bench: Bench, label: str, role: str, db: _Connection, *, flush: bool) -> Iterator[Measurement]:
    backend = db.info.backend_pid
    with bench.measure(label, role=role, flush=flush) as measurement:
        before = cpu_seconds(backend)
        yield measurement
        measurement.seconds = cpu_seconds(backend) - before


@contextmanager
def _checking_events(db: _Connection, statement: _Statement, rows: int) -> Iterator[None]:
    """Raise `Unavailable` unless the block records the statement's events for `rows` rows."""
    count = "SELECT count(*) FROM outbox"
    before = value(db, count)
    yield
    recorded = value(db, count) - before
    if recorded != rows * statement.events_per_row:
        raise Unavailable(f"{statement.name} recorded {recorded} events for {rows} rows")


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
