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
from tests.faults.soak.endurance import kept_copy, samples, schema_changes
from tests.faults.soak.endurance.traffic import CONSTANT_PRODUCTS, PRODUCTS, REJECTED_SECONDS, Traffic
from tests.faults.soak.processes import Deployment
from tests.support.cached_postgres import CachedPostgres
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

_CONSUMERS = {"catalog": ("catalog", "mailer"), "store": ("store", "shelf")}
_TABLES = """
    CREATE TABLE products (id bigint PRIMARY KEY, cents int);
    CREATE TABLE expected (kind text, number bigint);
    CREATE TABLE refreshes (cause text, ran_at timestamptz);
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
#: Autovacuum waits for 50 dead rows, so `outbox_snapshots` and `consumer_copies` would reach their steady size only
#: after the first quarter. The indexes of `entity_versions` never shrink, and grow less with regular vacuums.
_VACUUM = "VACUUM outbox_snapshots, consumer_copies, entity_versions"
_REJECTION = re.compile(rf".*Reject: {logs.INJECTED}.* action=dead_letter$", re.MULTILINE)
SAMPLE_SECONDS = 15
#: A product that differs from its copy in this many consecutive samples has lost an event.
_STALE_SAMPLES = 3
_COMMAND_SECONDS = 120


class Service:
    """A database with two relays and two workers. Those in `steady` are never stopped, unlike those in `victims`."""

    def __init__(self, name, harness, directory, rng, launcher):
        self.name = name
        self.db = harness.db
        self.url = harness.database_url
        self._start = partial(harness.start, **_ENVIRONMENT)
        self._directory = directory
        schemas.upgrade(self.url, "outbox")
        schemas.upgrade(self.url, "consumer")
        self.db.execute(_TABLES)
        self.db.execute(kept_copy.TABLE if name == "store" else schema_changes.NAME_COLUMN)
        targets = [f"tests.faults.soak.endurance.services:{consumer}" for consumer in _CONSUMERS[name]]
        concurrency = "4" if name == "store" else "1"
        start = partial(self._start, launcher, log=directory / f"{name}.log")
        starts = {
            "relay": partial(start, "outbox", "relay"),
            "worker": partial(start, "consumer", "run", *targets, "--concurrency", concurrency),
        }
        self.steady = {role: Deployment(each, rng, size=1) for role, each in starts.items()}
        self.victims = {role: Deployment(each, rng, size=1) for role, each in starts.items()}

    def requeue(self):
        """Requeue the dead letters that can succeed, as an operator would."""
        statement = """
            SELECT DISTINCT consumer, type FROM dead_letters WHERE reason = 'rejected' AND type <> 'send_to_nobody'
        """
        for consumer, kind in self.db.execute(statement).fetchall():
            filters = ("--reason", "rejected", "--type", kind)
            status, output = self.command("dead", "requeue", consumer, *filters, "--yes")
            assert status == 0, output

    def command(self, *arguments):
        """Run ``consumer`` with these arguments, and return its exit code and its output."""
        log = self._directory / "commands.log"
        log.touch()
        start = log.stat().st_size
        status = self._start("consumer", *arguments, log=log).wait(_COMMAND_SECONDS)
        return status, log.read_bytes()[start:].decode()

    def rows(self, statement):
        return self.db.execute(statement).fetchall()


class Endurance:
    """One run. It writes the services' logs and ``samples.jsonl`` to `directory`."""

    #: The module that starts each relay and worker.
    launcher = "tests.faults.soak.endurance.short_days"
    #: The longest waits for the kept copy during the run, and for all effects at its end.
    catch_up_seconds = 60
    settle_seconds = 120

    def __init__(self, seed, directory):
        self.tally = Counter()
        self._rng = random.Random(seed)
        self._directory = directory
        self._stopped = threading.Event()
        self._differing = Counter()  # consecutive samples in which a product has differed from its copy
        self._stale = set()
        self._schema_changes = schema_changes.statements()
        with ExitStack() as self.stack:
            self._postgres = self.stack.enter_context(CachedPostgres(settings={"fsync": "off"}))
            self.valkey = self.stack.enter_context(ValkeyServer())
            self.catalog = self._start_service("catalog")
            self.store = self._start_service("store")
            self._services = self.catalog, self.store
            self._create_products()
            url = sqlalchemy.make_url(self.catalog.url).set(drivername="postgresql+psycopg")
            engine = sqlalchemy.create_engine(url)
            self.stack.callback(engine.dispose)
            executor = self.stack.enter_context(ThreadPoolExecutor(1))
            traffic = Traffic(engine, seed)
            self._kept_copy = kept_copy.KeptCopy(self.catalog, self.store, traffic, self.tally)
            self._traffic = executor.submit(traffic.run, self._stopped)
            self.stack.callback(self._stopped.set)
            self.stack = self.stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stack.close()

    def run(self, seconds):
        """Every `SAMPLE_SECONDS`, take a sample, check the copies and perform two steps. Return the samples."""
        steps = [
            partial(self._kill, self.store),
            self._age_rows,
            self.catalog.requeue,
            partial(self._kill, self.catalog),
            self.store.requeue,
            self._break_connections,
        ]
        # The lists' lengths are coprime, so that each of these steps follows each of those above.
        copy_steps = itertools.cycle(
            [
                self._change_schema,
                self._kept_copy.resync_healthy,
                self._change_schema,
                self._kept_copy.resync_damaged,
                self._change_schema,
            ]
        )
        started = time.monotonic()
        taken = []
        with (self._directory / "samples.jsonl").open("w") as file:
            for step in itertools.islice(itertools.cycle(steps), int(seconds / SAMPLE_SECONDS)):
                time.sleep(max(0, started + (len(taken) + 1) * SAMPLE_SECONDS - time.monotonic()))
                if self._traffic.done():
                    self._traffic.result()
                taken.append(self._sample())
                print(json.dumps(taken[-1]), file=file, flush=True)
                self._check_copy()
                self._kept_copy.check(self.catch_up_seconds)
                next(copy_steps)()
                step()
        return taken

    def finish(self):
        """Stop the traffic, let the services catch up, and return the violations."""
        self._stopped.set()
        self._traffic.result()
        recent = self.catalog.rows("SELECT DISTINCT cause FROM refreshes WHERE ran_at > now() - interval '1 minute'")
        time.sleep(REJECTED_SECONDS)

        def has_settled():
            for service in self._services:
                service.requeue()
            return not self._differences()

        with suppress(AssertionError):
            eventually(has_settled, self.settle_seconds, poll_seconds=2)
        violations = self._differences() + self._kept_copy.violations
        violations += [f"no {cause} call ran at the end" for cause in ("periodic", "unique") if (cause,) not in recent]
        if self._stale:
            violations.append(f"{len(self._stale)} products stayed stale: {list(self._stale)[:5]}")
        for service in self._services:
            for deployment in (*service.steady.values(), *service.victims.values()):
                deployment.check_running()
                violations += deployment.unexpected_exits
        log = "".join((self._directory / f"{service.name}.log").read_text() for service in self._services)
        self._count(log)
        violations += kept_copy.unrequested_resyncs(log)
        warnings = [record for record in logs.false_warnings(log, self.tally) if not _REJECTION.match(record)]
        return violations + logs.describe(warnings)

    def _start_service(self, name):
        url = self.stack.enter_context(new_database(self._postgres.url))
        harness = self.stack.enter_context(RelayHarness(url, self.valkey.url))
        self.redis = harness.redis
        return Service(name, harness, self._directory, self._rng, self.launcher)

    def _create_products(self):
        db = self.catalog.db
        db.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents', 'name'])")
        db.execute("INSERT INTO products SELECT generate_series(%s::int, %s), 1", (-CONSTANT_PRODUCTS, PRODUCTS - 1))

    def _change_schema(self):
        self.catalog.db.execute(next(self._schema_changes))
        self.tally["schema changes"] += 1

    def _kill(self, service):
        for role, deployment in service.victims.items():
            deployment.kill_one()
            self.tally[f"{role}s killed"] += 1

    def _age_rows(self):
        for service in self._services:
            service.db.execute(_AGING)
            service.db.execute(_VACUUM)

    def _break_connections(self):
        """Close the connections of the library, so that the steady processes reconnect many times."""
        if self._rng.random() < 0.5:
            self.redis.client_kill_filter(_type="normal", skipme=True)
            self.tally["Redis connections killed"] += 1
        else:
            self.catalog.db.execute("""
                SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                WHERE application_name <> '' AND backend_type = 'client backend' AND pid <> pg_backend_pid()
            """)
            self.tally["PostgreSQL backends terminated"] += 1

    def _sample(self):
        sources = {"Redis": samples.of_redis(self.redis)}
        for service in self._services:
            sources[service.name] = samples.of_database(service.db)
            for role, deployment in service.steady.items():
                [process] = deployment.processes
                if process.poll() is None:  # `finish` reports an exit
                    sources[f"{service.name} {role}"] = samples.of_process(process.pid)
        return {f"{source}: {name}": value for source, figures in sources.items() for name, value in figures.items()}

    def _check_copy(self):
        """Look for stale products during the run, because later changes and deletions repair them."""
        self._differing = Counter({row: self._differing[row] + 1 for row in self._differing_products()})
        self._stale.update(row for row, count in self._differing.items() if count >= _STALE_SAMPLES)

    def _differing_products(self):
        statement = "SELECT id, cents FROM products"
        return set(self.catalog.rows(statement)) ^ set(self.store.rows(statement))

    def _effects(self):
        statement = "SELECT kind, number FROM effects ORDER BY position"
        return [effect for service in self._services for effect in service.rows(statement)]

    def _differences(self):
        expected = Counter(self.catalog.rows("TABLE expected"))
        effects = self._effects()
        applied = Counter(effects)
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
            "products that differ": self._differing_products(),
            "kept products that differ": self._kept_copy.differing_rows(),
        }
        return [f"{len(each)} {name}: {list(each)[:5]}" for name, each in found.items() if each]

    def _count(self, log):
        self.tally["effects"] = len(self._effects())
        self.tally["failed attempts"] = log.count("action=handler_failed")
        self.tally["dead letters"] = log.count("action=dead_letter")
        self.tally["outbox cleanups"] = log.count("retention removed partitions")
        self.tally["outbox cleanups that dropped a partition"] = log.count("retention removed partitions (outbox_")
        self.tally["ledger cleanups"] = log.count("ledger retention removed")
        self.tally["ledger cleanups that dropped a partition"] = log.count("ledger retention removed processed_")
