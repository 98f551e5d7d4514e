"""The servers, processes and faults of an endurance run."""

import itertools
import json
import random
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import sqlalchemy

from outbox.embedded import ValkeyServer
from outbox.postgres import schema as schemas
from pytest_outbox import new_database
from tests.faults.soak import logs
from tests.faults.soak.endurance import samples
from tests.faults.soak.endurance.traffic import PRODUCTS, REJECTED_SECONDS, Traffic
from tests.faults.soak.processes import Deployment
from tests.support.cached_postgres import CachedPostgres
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

_CONSUMERS = {"catalog": ("catalog", "mailer"), "store": ("store",)}
_TABLES = """
    CREATE TABLE products (id bigint PRIMARY KEY, cents int);
    CREATE TABLE expected (kind text, number bigint);
    CREATE TABLE effects (position bigserial PRIMARY KEY, kind text, number bigint, seconds float8);
"""
#: A day of the ledger lasts a minute; see `short_days`.
_ENVIRONMENT = {
    "OUTBOX_RETENTION_SECONDS": "60",
    "OUTBOX_PARTITION_ROWS": "1000",
    "OUTBOX_LANES": "orders=4",
    "OUTBOX_CHECK_SECONDS": "1",
    "OUTBOX_BACKOFF_MAX_SECONDS": "1",
    "CONSUMER_LEDGER_RETENTION_DAYS": "3",
    "CONSUMER_DEAD_LETTER_RETENTION_DAYS": "3",
    "CONSUMER_LEDGER_PARTITION_DAYS": "2",
}
#: These periods are days in SQL, where `short_days` cannot reach them.
_AGING = """
    UPDATE dead_letters SET created_at = created_at - interval '3 days'
    WHERE created_at BETWEEN now() - interval '1 day' AND now() - interval '3 minutes';
    UPDATE consumer_checkpoints SET updated_at = updated_at - interval '1 day'
    WHERE updated_at BETWEEN now() - interval '1 day' AND now() - interval '3 minutes';
"""
SAMPLE_SECONDS = 15
_SETTLE_SECONDS = 120


class Service:
    """A database with two processes: `steady` is never stopped, and `victims` has the other."""

    def __init__(self, name, harness, directory, rng):
        self.name = name
        self.db = harness.db
        self.url = harness.database_url
        self._start = partial(harness.start, **_ENVIRONMENT)
        self._directory = directory
        schemas.upgrade(self.url, "outbox")
        schemas.upgrade(self.url, "consumer")
        self.db.execute(_TABLES)
        targets = [f"tests.faults.soak.endurance.short_days:{consumer}" for consumer in _CONSUMERS[name]]
        concurrency = "4" if name == "store" else "1"
        command = ("consumer", "run", *targets, "--relay", "--concurrency", concurrency)
        start = partial(self._start, *command, log=directory / f"{name}.log")
        self.steady = Deployment(start, rng, size=1)
        self.victims = Deployment(start, rng, size=1)

    def requeue(self):
        """Requeue the dead letters that can succeed, as an operator would."""
        statement = "SELECT DISTINCT consumer, type FROM dead_letters WHERE type <> 'send_to_nobody'"
        for consumer, kind in self.db.execute(statement).fetchall():
            log = self._directory / "requeue.log"
            process = self._start("consumer", "dead", "requeue", consumer, "--type", kind, "--yes", log=log)
            assert process.wait(_SETTLE_SECONDS) == 0, log.read_text()

    def rows(self, statement):
        return self.db.execute(statement).fetchall()


class Endurance:
    """One run. It writes the services' logs and ``samples.jsonl`` to `directory`."""

    def __init__(self, seed, directory):
        self.tally = Counter()
        self._rng = random.Random(seed)
        self._directory = directory
        self._stopped = threading.Event()
        with ExitStack() as self._stack:
            self._postgres = self._stack.enter_context(CachedPostgres(settings={"fsync": "off"}))
            self._valkey = self._stack.enter_context(ValkeyServer())
            self._catalog = self._start_service("catalog")
            self._store = self._start_service("store")
            self._services = self._catalog, self._store
            self._catalog.db.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents'])")
            self._catalog.db.execute("INSERT INTO products SELECT generate_series(0, %s - 1), 1", (PRODUCTS,))
            url = sqlalchemy.make_url(self._catalog.url).set(drivername="postgresql+psycopg")
            engine = sqlalchemy.create_engine(url)
            self._stack.callback(engine.dispose)
            executor = self._stack.enter_context(ThreadPoolExecutor(1))
            self._traffic = executor.submit(Traffic(engine, seed).run, self._stopped)
            self._stack.callback(self._stopped.set)
            self._stack = self._stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def run(self, seconds):
        """Take a sample and perform one step every `SAMPLE_SECONDS`. Return the samples."""
        steps = [
            partial(self._kill, self._store),
            self._age_rows,
            self._catalog.requeue,
            partial(self._kill, self._catalog),
            self._store.requeue,
            self._break_connections,
        ]
        started = time.monotonic()
        taken = []
        with (self._directory / "samples.jsonl").open("w") as file:
            for step in itertools.islice(itertools.cycle(steps), int(seconds / SAMPLE_SECONDS)):
                time.sleep(max(0, started + (len(taken) + 1) * SAMPLE_SECONDS - time.monotonic()))
                if self._traffic.done():
                    self._traffic.result()
                taken.append(self._sample())
                print(json.dumps(taken[-1]), file=file, flush=True)
                step()
        return taken

    def finish(self):
        """Stop the traffic, let the services catch up, and return the violations."""
        self._stopped.set()
        self._traffic.result()
        time.sleep(REJECTED_SECONDS)

        def has_settled():
            for service in self._services:
                service.requeue()
            return not self._differences()

        with suppress(AssertionError):
            eventually(has_settled, _SETTLE_SECONDS, poll_seconds=2)
        violations = self._differences()
        for service in self._services:
            for deployment in (service.steady, service.victims):
                deployment.check_running()
                violations += deployment.unexpected_exits
        log = "".join((self._directory / f"{service.name}.log").read_text() for service in self._services)
        self._count(log)
        warnings = [record for record in logs.false_warnings(log, self.tally) if logs.INJECTED not in record]
        return violations + logs.describe(warnings)

    def _start_service(self, name):
        url = self._stack.enter_context(new_database(self._postgres.url))
        harness = self._stack.enter_context(RelayHarness(url, self._valkey.url))
        self._redis = harness.redis
        return Service(name, harness, self._directory, self._rng)

    def _kill(self, service):
        service.victims.kill_one()
        self.tally["processes killed"] += 1

    def _age_rows(self):
        for service in self._services:
            service.db.execute(_AGING)

    def _break_connections(self):
        """Close the connections of the library, so that the steady processes reconnect many times."""
        if self._rng.random() < 0.5:
            self._redis.client_kill_filter(_type="normal", skipme=True)
            self.tally["Redis connections killed"] += 1
        else:
            self._catalog.db.execute("""
                SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                WHERE application_name <> '' AND backend_type = 'client backend' AND pid <> pg_backend_pid()
            """)
            self.tally["PostgreSQL backends terminated"] += 1

    def _sample(self):
        sources = {"Redis": samples.of_redis(self._redis)}
        for service in self._services:
            [process] = service.steady.processes
            sources[service.name] = samples.of_database(service.db) | samples.of_process(process.pid)
        return {f"{source}: {name}": value for source, figures in sources.items() for name, value in figures.items()}

    def _effects(self):
        statement = "SELECT kind, number FROM effects ORDER BY position"
        return [effect for service in self._services for effect in service.rows(statement)]

    def _differences(self):
        expected = Counter(self._catalog.rows("TABLE expected"))
        effects = self._effects()
        applied = Counter(effects)
        copies = [set(service.rows("TABLE products")) for service in self._services]
        newest = {}
        reordered = []
        for kind, number in effects:
            if kind.startswith(("order", "credit")) and number < newest.get(kind, 0):
                reordered.append((kind, number))
            newest[kind] = number
        found = {
            "lost": expected - applied,
            "applied twice": applied - expected,
            "out of order": reordered,
            "products that differ": copies[0] ^ copies[1],
        }
        return [f"{len(each)} {name}: {list(each)[:5]}" for name, each in found.items() if each]

    def _count(self, log):
        self.tally["effects"] = len(self._effects())
        self.tally["failed attempts"] = log.count("action=handler_failed")
        self.tally["outbox cleanups"] = len(re.findall(r"retention removed partitions", log))
        self.tally["ledger cleanups"] = len(re.findall(r"ledger retention removed", log))
