"""A sabotage for each check of the run. Each acts on the run's servers or processes."""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass

import psycopg
import redis

from outbox import Event, record
from tests.faults.soak.endurance import leaks

#: Growth is measured from sample 2 to sample 9. The copy is resynced after samples 2 and 7, and is damaged and resynced
#: after samples 4 and 9.
SAMPLES = 9
END = SAMPLES + 1
#: A short run is still filling and its latency is noisy, so two figures must also reach 1,000.
_THOUSANDS = r"\d,\d{3}\.\d"


@dataclass(frozen=True)
class Sabotage:
    """A fault, and the violation that it must cause.

    Attributes:
        moment: The number of the sample that it precedes, or `END`.
        apply: Takes the run.
    """

    name: str
    moment: int
    apply: Callable
    pattern: str

    def is_reported(self, violations):
        return any(re.search(self.pattern, violation, re.DOTALL) for violation in violations)


def _sql(service, statement, times=1):
    return lambda run: getattr(run, service).db.execute(f"{statement};" * times)


def _trigger(service, name, event, condition, body="RETURN NULL"):
    """By default, the trigger skips the write. Its function has its own schema, where the samples do not count it."""
    statement = f"""
        CREATE SCHEMA {name};
        CREATE FUNCTION {name}.act() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {body}; END';
        CREATE TRIGGER {name} BEFORE {event} FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION {name}.act()
    """
    return _sql(service, statement)


def _credit(account, *numbers):
    """Deliver credits in this order. Each number is expected once, and in ascending order."""

    def apply(run):
        db = run.catalog.db
        with db.transaction():
            for number in set(numbers):
                db.execute("INSERT INTO expected VALUES (%s, %s)", (f"credit {account}", number))
            for version, number in enumerate(numbers, 1):
                work = {"number": number, "at": time.time(), "failures": 0, "rejected_until": 0}
                record(db, Event(topic="accounts", type="account.credited", key=account, version=version, payload=work))

    return apply


def _send_empty_shipment(run):
    with run.store.db.transaction():
        record(run.store.db, Event(topic="shipments", type="order.shipped", payload={}))


def _kill_steady_worker(run):
    [process] = run.catalog.steady["worker"].processes
    process.kill()
    process.wait()


def _leak(signal):
    return lambda run: run.store.steady["relay"].send_signal(signal)


def _leak_postgres_connections(run):
    for _ in range(15):
        run.stack.enter_context(psycopg.connect(run.catalog.url))


def _leak_redis_connections(run):
    for _ in range(15):
        run.stack.enter_context(redis.Redis.from_url(run.valkey.url)).ping()


def _leak_keys(run):
    run.redis.mset({f"leaked:{number}": "" for number in range(1000)})


def _leak_replies(run):
    for _ in range(30):
        run.redis.xadd("{products}:snapshot:shelf", {"reply": ""})


def _leak_redis_memory(run):
    run.redis.set("leaked", bytes(2 * 1024**2))


def _growth(figure, apply, moment=SAMPLES, late=""):
    return Sabotage(f"growth of {figure}", moment, apply, rf"^has grown: .*{late}  {re.escape(figure)}$")


#: A resync can count this row as only behind, so only the comparison before it is sure to find the loss.
_UNDO_EVENT = """
    DELETE FROM kept_products WHERE id = -5;
    DELETE FROM entity_versions WHERE consumer = 'shelf' AND key = '-5'
"""
_POSTPONE_SCHEDULE = """
    UPDATE consumer_schedules SET checked_until = now() + interval '1 hour', next_tick = now() + interval '2 hours'
"""
_ADD_SNAPSHOTS = "INSERT INTO outbox_snapshots SELECT 'leaked', generate_series(1, 30), 0, 0, ''"
_ADD_FUNCTIONS = ";".join(f"CREATE FUNCTION leaked_{number}() RETURNS int RETURN 1" for number in range(5))
_ADD_STATISTICS = ";".join(f"CREATE STATISTICS leaked_{number} ON id, cents FROM products" for number in range(5))

# Each product with a negative ID belongs to one sabotage, or to the run's own damage.
SABOTAGES = [
    Sabotage(
        "jobs are lost",
        7,
        _trigger("catalog", "lose_receipts", "INSERT ON outbox", "NEW.type = 'send_receipt'"),
        r"^\d+ lost: .*'receipt'",
    ),
    Sabotage("a credit is applied twice", 7, _credit("twice", 1, 1), r"^\d+ applied twice: .*'credit twice'"),
    Sabotage("credits are swapped", 7, _credit("swapped", 2, 1), r"^\d+ out of order: .*'credit swapped'"),
    Sabotage(
        "a product stays stale",
        3,
        _sql("store", "UPDATE products SET cents = 0 WHERE id = -6"),
        r"^\d+ products stayed stale: .*\(-6,",
    ),
    Sabotage(
        "a product is missing at the end",
        END,
        _sql("store", "DELETE FROM products WHERE id = -7"),
        r"^\d+ products that differ: .*\(-7,",
    ),
    Sabotage(
        "the kept copy loses an event before a resync",
        2,
        _sql("store", _UNDO_EVENT),
        r"^\d+ kept products did not catch up: .*\(-5,",
    ),
    Sabotage(
        "a resync finds a wrong row in a healthy copy",
        7,
        _sql("store", "UPDATE kept_products SET cents = 0 WHERE id = -8"),
        r"^the resync of a healthy copy .* 1 different",
    ),
    Sabotage(
        "a resync leaves an extra row",
        9,
        _trigger("store", "keep_extra_row", "DELETE ON kept_products", "OLD.id = -101"),
        r"^the resync of a damaged copy .* 1 extra",
    ),
    Sabotage(
        "a worker repeats the fill",
        5,
        _sql("store", "UPDATE consumer_copies SET complete = '{}'"),
        r"^the workers ran \d+ resyncs",
    ),
    Sabotage(
        "a kept product is missing at the end",
        END,
        _sql("store", "DELETE FROM kept_products WHERE id = -9"),
        r"^\d+ kept products that differ: .*\(-9,",
    ),
    Sabotage("the schedule stops", 3, _sql("catalog", _POSTPONE_SCHEDULE), r"^no periodic call"),
    Sabotage(
        "unique calls are lost",
        3,
        _trigger("catalog", "lose_unique_calls", "INSERT ON outbox", "position('unique' IN NEW.data) > 0"),
        r"^no unique call",
    ),
    Sabotage("a steady worker exits", 9, _kill_steady_worker, r"services:mailer.* exited unexpectedly"),
    Sabotage("a handler fails unexpectedly", 8, _send_empty_shipment, r"^false warning: .*KeyError"),
    # The process needs a moment to handle a signal.
    _growth("store relay: memory, MiB", _leak(leaks.MEMORY), moment=8),
    _growth("store relay: process, descriptors", _leak(leaks.DESCRIPTORS), moment=8),
    _growth("store relay: process, sockets", _leak(leaks.SOCKETS), moment=8),
    _growth("store relay: process, threads", _leak(leaks.THREADS), moment=8),
    _growth("catalog: database, connections", _leak_postgres_connections),
    _growth("catalog: database, functions", _sql("catalog", _ADD_FUNCTIONS)),
    _growth("catalog: database, statistics objects", _sql("catalog", _ADD_STATISTICS)),
    _growth("store: kept_products table, KiB", _sql("store", "UPDATE kept_products SET id = id WHERE id < 0", 500)),
    _growth("store: consumer_copies indexes, KiB", _sql("store", "CREATE INDEX ON consumer_copies (topic)", 10)),
    _growth("store: outbox_snapshots, rows", _sql("store", _ADD_SNAPSHOTS)),
    _growth("Redis: server, connections", _leak_redis_connections),
    _growth("Redis: server, keys", _leak_keys, late=_THOUSANDS),
    _growth("Redis: {products}:snapshot:shelf, elements", _leak_replies),
    _growth("Redis: memory, KiB", _leak_redis_memory),
    _growth(
        "catalog: shipment latency, ms",
        _trigger("store", "slow_relay", "INSERT ON outbox_batch", "true", "PERFORM pg_sleep(1); RETURN NEW"),
        moment=3,
        late=_THOUSANDS,
    ),
]
