"""Change the consumers of two outboxes at random while events flow, then check the invariants."""

import itertools
import random
import signal
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path

from outbox.embedded import ValkeyServer
from outbox.postgres import schema as schemas
from outbox.transport.naming import qualified, streams_of
from pytest_outbox import new_database
from tests.faults.soak import products
from tests.faults.soak.services.service import TOPICS, Service
from tests.faults.soak.services.verdict import Committed
from tests.faults.soak.services.worker import TABLES
from tests.support.cached_postgres import CachedPostgres
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

STARTS = (None, "earliest", "latest")
#: Tally key.
COPIES = "kept copies compared"
_SNAPSHOT = """
    local snapshot = {}
    for i, key in ipairs(redis.call('KEYS', '*')) do
      snapshot[i] = {key, redis.call('PTTL', key), redis.call('DUMP', key)}
    end
    return snapshot
"""
_OUTBOXES = ("", "eu")
_LANES = {"accounts": 2, "clicks": 1}
_ENVIRONMENT = {
    "OUTBOX_LANES": f"accounts={_LANES['accounts']}",
    "OUTBOX_POLL_MIN_SECONDS": "0.05",
    "OUTBOX_TRIM_SECONDS": "0.3",
    "OUTBOX_STREAM_KEEP_SECONDS": "0",
    "CONSUMER_CLAIM_SECONDS": "3",
    "CONSUMER_BLOCK_SECONDS": "0.3",
    "CONSUMER_TAKEOVER_SECONDS": "3",
}
#: Each transaction stays open this long, so that some span a consumer's start. It also bounds the rate of events.
_TRANSACTION_SECONDS = 0.12
#: ``start="latest"`` must skip what was published this long before. A slow relay makes an event appear newer.
_OLD_SECONDS = 3.0
_MAX_SERVICES = 3


class ServiceSoak:
    """The servers and processes of one run.

    One consumer, the bystander, is never changed. It lets the relays trim, and shows when events were published.

    Args:
        seed: Determines the changes and their order, but not their timing.
        sabotage: A key of `worker.SABOTAGES`.
        settle_seconds: Longest wait for consumers to catch up.
        with_copy: Each consumer also keeps a copy of a table that the unnamed outbox records.
    """

    def __init__(self, seed=1, *, log=None, sabotage=None, settle_seconds=60, with_copy=False):
        self.tally = Counter()
        self.changes = 0
        self._rng = random.Random(seed)
        self._sabotage = sabotage
        self._settle_seconds = settle_seconds
        self._with_copy = with_copy
        self._is_comparing = False  # the recorded table is not written meanwhile
        self._numbers = itertools.count()
        self._services = []  # those that run and are not being changed
        self._stopped = 0  # consumers whose groups prevent trimming
        self._violations = []
        self._finished = threading.Event()
        with ExitStack() as self._stack:
            self._directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
            self._log = log or self._directory / "log"
            self._log.write_bytes(b"")
            self._postgres = self._stack.enter_context(CachedPostgres(settings={"fsync": "off"}))
            self._valkey = self._stack.enter_context(ValkeyServer())
            self._outboxes = {name: self._start_outbox(name) for name in _OUTBOXES}
            self._redis = self._outboxes[""].redis
            if with_copy:
                products.create_source(self._outboxes[""].db)
            self._producer = self._stack.enter_context(ThreadPoolExecutor(1)).submit(self._produce, seed)
            self._stack.callback(self._finished.set)
            self._bystander = self._join("earliest", self._new_database("consumer", TABLES))
            self._stack = self._stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def run(self, seconds):
        """Make changes for `seconds`, and each at least once. One brief change occurs during each absence."""
        deadline = time.monotonic() + seconds
        rng = self._rng
        absences = [self.stopped, self.killed, self.unsubscribed, self.dropped] * 2
        absences.append(self.dropped_and_reverted)
        changes = [partial(self.add, start) for start in STARTS]
        changes += [self.flush, self.flow, self.flow, self.drop_running]
        changes += [lambda: self.rename(rng.choice(STARTS)), lambda: self.add_after_flush(rng.choice(STARTS))]
        for start in rng.sample(STARTS, len(STARTS)):
            self.add(start)
        for is_first_round in itertools.chain([True], itertools.repeat(False)):
            rng.shuffle(absences)
            rng.shuffle(changes)
            for absence, change in zip(absences, changes, strict=True):
                if self._violations or (not is_first_round and time.monotonic() > deadline):
                    return
                with absence(rng.choice(self._services)):
                    self.flow()
                    change()
                time.sleep(rng.choice((0, 0.5, 2)))  # the next change may interrupt a backfill
                if len(self._services) > _MAX_SERVICES:
                    self._remove(self._services[0])

    def finish(self):
        """Stop the producer, let the consumers catch up, and return the violations."""
        self._finished.set()
        self._producer.result()
        self.tally["events"] = len(self._journal())
        self._wait_until_trimmed()  # an entry that remains could still be applied twice
        self._check([self._bystander, *self._services])
        return self._violations

    # --- brief changes ---

    def add(self, start):
        self._services.append(self._join(start, self._new_database("consumer", TABLES)))
        self._services[-1].state_start_if_needed()
        return self._services[-1]

    def add_after_flush(self, start):
        """Add a consumer before the relays have repaired the streams."""
        database = self._new_database("consumer", TABLES)
        relays = [outbox.processes[0] for outbox in self._outboxes.values()]
        for relay in relays:
            relay.send_signal(signal.SIGSTOP)
        self.flush()
        self._services.append(self._join(start, database))
        for relay in relays:
            relay.send_signal(signal.SIGCONT)
        self._services[-1].state_start_if_needed()

    def rename(self, start):
        service = self._services[0]
        self._record("renamed", service.name)
        self._remove(service)
        self._services.append(self._join(start, service.database))
        self._services[-1].state_start_if_needed()

    def drop_running(self):
        service = self._rng.choice(self._services)
        self._record("dropped while running", service.name)
        self._drop_group(service)

    def flush(self):
        self._record("Redis flushed")
        self._redis.flushall()

    def flow(self, events=6):
        """Wait until more events are published and, unless a stopped consumer needs them, trimmed."""
        wanted = len(self._journal()) + events
        eventually(lambda: len(self._bystander.effects()) >= wanted, message="the bystander advances", poll_seconds=0.1)
        if not self._stopped:
            self._wait_until_trimmed()

    # --- absences, after which the consumer returns ---

    @contextmanager
    def stopped(self, service, number=signal.SIGTERM):
        with self._absent(service, f"stopped by {number.name}", number):
            self._stopped += 1
            yield
            self._stopped -= 1

    def killed(self, service):
        return self.stopped(service, signal.SIGKILL)

    @contextmanager
    def unsubscribed(self, service):
        left, kept = self._rng.sample(TOPICS, 2)
        with self._absent(service, f"unsubscribed from {left}", signal.SIGTERM):
            service.start([kept])
            self._drop_group(service, "--topic", left)
            yield
            service.stop()

    @contextmanager
    def dropped(self, service):
        with self._absent(service, "dropped", self._rng.choice((signal.SIGTERM, signal.SIGKILL))):
            self._drop_group(service)
            yield

    @contextmanager
    def dropped_and_reverted(self, service):
        """Drop the group, and revert Redis to a snapshot that still has it."""
        with self.stopped(service):
            yield
            self.flow()
            snapshot = self._redis.eval(_SNAPSHOT, 0)
            self._drop_group(service)
            self.flow()
            self._wait_until_trimmed()
            self._record("Redis reverted")
            with self._redis.pipeline() as transaction:
                transaction.flushall()
                for key, ttl_ms, value in snapshot:
                    transaction.restore(key, max(ttl_ms, 0), value)
                    if b":checkpoints:" in key:  # a restart would change the server's run_id
                        transaction.hdel(key, "verified")
                transaction.execute()
            self.flow()

    @contextmanager
    def _absent(self, service, change, number):
        self._record(change, service.name)
        place = self._services.index(service)
        del self._services[place]
        service.stop(number)
        yield
        self._record("returned", service.name)
        service.start()
        self._services.insert(place, service)

    # --- consumers ---

    def _join(self, start, database):
        name = f"{start or 'default'}-{next(self._numbers)}"
        self._record(f"added with start={start}", name)
        forbidden = set()
        if start == "latest":
            forbidden.update(self._bystander.effects(before=time.time() - _OLD_SECONDS))
        if self._with_copy:  # a renamed consumer gets an empty table, because a fill deletes no extra rows
            database.db.execute("DROP TABLE IF EXISTS public.prices")
            database.db.execute(products.COPY)
        launch = partial(database.start, log=self._log, **_ENVIRONMENT)
        order = self._rng.choice(("ANY", "KEY"))
        service = Service(
            name,
            database,
            launch,
            start=start,
            order=order,
            sabotage=self._sabotage,
            with_copy=self._with_copy,
            forbidden=forbidden,
        )
        service.join(delay_seconds=self._rng.choice((0, 1)))
        return service

    def _remove(self, service):
        self._check([service])
        self._record("removed", service.name)
        self._services.remove(service)
        service.stop()
        self._drop_group(service)

    def _drop_group(self, service, *options):
        # Without --force, the command refuses for a minute after a worker was killed.
        command = ("outbox", "drop-group", service.name, "--yes", "--force", *options)
        log = self._directory / "drop-group"
        for outbox in self._outboxes.values():
            log.write_bytes(b"")
            status = outbox.start(*command, log=log, **_ENVIRONMENT).wait(60)
            output = log.read_text()
            # A flush may have removed a new group before its relay saw it.
            assert status == 0 or f"group {service.name!r} does not exist" in output, output

    def _check(self, services):
        journal = self._journal()
        violations = []

        def are_consistent():
            violations[:] = [violation for service in services for violation in service.violations(journal)]
            return not violations

        with suppress(AssertionError):
            eventually(are_consistent, self._settle_seconds, poll_seconds=0.2)
        self._violations += violations
        if self._with_copy:
            for service in services:
                self._check_copy(service)

    def _check_copy(self, service):
        compare = partial(products.compare, service.database.db, self._outboxes[""].db)
        self._is_comparing = True
        try:
            eventually(lambda: not compare().total, self._settle_seconds, poll_seconds=0.2)
        except AssertionError:
            found = compare()
            self.tally[products.WRONG_ROWS] += found.total
            self._violations.append(f"the kept copy of {service.name} has {found}")
        self._is_comparing = False
        self.tally[COPIES] += 1

    # --- producers and servers ---

    def _new_database(self, branch, tables):
        url = self._stack.enter_context(new_database(self._postgres.url))
        schemas.upgrade(url, branch)
        database = self._stack.enter_context(RelayHarness(url, self._valkey.url))
        database.db.execute(tables)
        return database

    def _start_outbox(self, name):
        journal = "CREATE TABLE journal (event_id text, outbox text, topic text, written_at float8)"
        outbox = self._new_database("outbox", journal)
        naming = {"OUTBOX_NAME": name} if name else {}
        outbox.start(log=self._log, **_ENVIRONMENT, **naming)
        return outbox

    def _produce(self, seed):
        rng = random.Random(seed)
        connections = {name: outbox.connect() for name, outbox in self._outboxes.items()}
        while not self._finished.is_set():
            name = rng.choice(_OUTBOXES)
            topic = rng.choice(TOPICS)
            connection = connections[name]
            [event_id] = self._outboxes[name].write(1, connection, topic=topic, key=f"{name}-{rng.randrange(20)}")
            if self._with_copy and not name and not self._is_comparing:
                products.write(connection, rng)
            self._finished.wait(_TRANSACTION_SECONDS)
            connection.execute("INSERT INTO journal VALUES (%s, %s, %s, %s)", (event_id, name, topic, time.time()))
            connection.commit()

    def _journal(self):
        return [Committed(*row) for outbox in self._outboxes.values() for row in outbox.db.execute("TABLE journal")]

    def _wait_until_trimmed(self):
        """Wait until the entries that are now in Redis are gone. A leftover group would keep them."""
        now_ms = int(time.time() * 1000)
        lanes = [lane for topic, count in _LANES.items() for lane in streams_of(topic, count)]
        keys = [outbox.key(qualified(lane, name)) for name, outbox in self._outboxes.items() for lane in lanes]

        def untrimmed():
            return [key for key in keys if self._redis.xrange(key, max=now_ms, count=1)]

        try:
            eventually(lambda: not untrimmed(), poll_seconds=0.1)
        except AssertionError:
            self._violations += [f"{key} is not trimmed: {self._redis.xinfo_groups(key)}" for key in untrimmed()]

    def _record(self, change, consumer=""):
        self.tally[change] += 1
        self.changes += 1
        with self._log.open("a") as log:
            print(datetime.now().astimezone(), "CHANGE", change, consumer, file=log)
