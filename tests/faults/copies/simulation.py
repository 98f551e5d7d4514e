"""Step a site's processes, while a seed chooses the writes, the faults and the process that takes each step.

Retries and claims expire by the servers' clocks, so a seed fixes the choices but not every interleaving.
"""

import itertools
import random
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from unittest import mock

import psycopg

from consumer import Retry
from consumer.copies import changes, comparing
from consumer.operations.resync import Unfinished, opened
from consumer.worker import Worker
from outbox.errors import DatabaseUnavailable, SettingsError, TransportError
from outbox.relay import Relay
from outbox.relay.loop import is_retryable
from outbox.retry import Stop
from tests.faults.copies.tables import BUSY_KEYS, Tables
from tests.outbox.recorded_tables.database import connect
from tests.support import loop_clock
from tests.support.copies import copying
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

#: Parts of the Redis commands that can be lost: a request for a page, its reply, and the delivery of events.
_COMMANDS = [b" snapshot", b":snapshot", b"EVALSHA", b"XREADGROUP", b"XACK"]
#: The time that an action takes. A lost request is then repeated after a few actions.
_ACTION_SECONDS = 0.25
#: After this many actions, a wait continues without faults. They could otherwise keep restarting a resync.
_ACTIONS_WITH_FAULTS = 1000
_OUTAGES = (DatabaseUnavailable, TransportError)
_RETRY = Retry(attempts=1000, first_seconds=0.2, longest_seconds=0.5)


class Command:
    """One run of `consumer resync` for the unnamed outbox.

    Attributes:
        resync: After its last step. None until it has begun one.
        error: What has ended it early.
    """

    def __init__(self, settings, *, is_check):
        self.is_check = is_check
        self.is_running = True
        self.resync = None
        self.error = None
        self._steps = self._run(settings)

    def _run(self, settings):
        consumer = copying()
        [copy] = consumer.copies
        stopping = mock.Mock(Stop, **{"wait.return_value": False})
        with opened(consumer, settings) as resyncer:
            runner = resyncer.begin(copy, "", resyncer.sources(copy, stopping)[""], is_check=self.is_check)
            with closing(resyncer.run(runner, stopping)) as steps:
                yield from steps

    def step(self):
        try:
            self.resync = next(self._steps)
        except StopIteration:
            self.is_running = False
        except (Unfinished, SettingsError, *_OUTAGES) as error:
            self.error = error
            self.is_running = False

    def close(self):
        self._steps.close()
        self.is_running = False


class Simulation(ExitStack):
    """One run. It flushes the Redis server of `services` and kills both PostgreSQL servers.

    Each relay and worker belongs to a named group, which a history can hold or stop.

    Attributes:
        tally: How often each action was taken, and the rows that resyncs have found.
        faults: The weight of each action that is a fault.
    """

    def __init__(self, services, catalog_server, store_server, seed):
        super().__init__()
        self.services = services
        self.random = random.Random(seed)
        self.tables = Tables(services, self.random)
        self.tally = Counter()
        self._catalog_server = catalog_server
        self._store_server = store_server
        self._groups = {}  # by loop
        self._restarts = {}  # by loop
        self._excluded = frozenset()
        self._failing_keys = set()
        self._fails_next_step = False
        self._command = None
        self._redis = self.enter_context(Proxy(port_of(services.redis_url)))
        self._postgres = self.enter_context(Proxy(port_of(services.store.url)))
        self._work = {
            self._step_worker: 40,
            self._step_relay: 20,
            self.step_command: 30,
            self.tables.write: 14,
            self.tables.end_transaction: 6,
        }
        self.faults = {
            self._choose_failing_keys: 1,
            self._fail_resync_step: 1,
            self.expire_claim: 1.5,
            self._lose_redis_message: 1,
            self._lose_commit_message: 0.7,
            self._kill_worker: 0.5,
            self._kill_relay: 0.4,
            self._lose_snapshots: 0.3,
            self.flush_redis: 0.3,
            self.crash_catalog: 0.15,
            self.crash_store: 0.15,
        }
        self._inject_failures()
        self.callback(self._stop_all)

    # --- random actions ---

    def act(self):
        weights = {
            action: weight for action, weight in (self._work | self.faults).items() if action not in self._excluded
        }
        [action] = self.random.choices(list(weights), list(weights.values()))
        self.take(action)

    def take(self, action):
        self.tally[action.__name__.lstrip("_")] += 1
        action()
        loop_clock.advance(_ACTION_SECONDS)

    def until(self, condition, message):
        """Take random actions until the condition holds, and return its value."""
        actions = itertools.count()

        def holds():
            if next(actions) == _ACTIONS_WITH_FAULTS:
                self.tally["long waits"] += 1
                restrictions.enter_context(self.without_faults())
            self.act()
            return condition()

        with ExitStack() as restrictions:
            return eventually(holds, 120, message, poll_seconds=0)

    @contextmanager
    def without(self, *actions_and_groups):
        """Choose none of these actions, and hold the processes of these groups."""
        earlier = self._excluded
        self._excluded = earlier.union(actions_and_groups)
        try:
            yield
        finally:
            self._excluded = earlier

    def without_faults(self, *actions_and_groups):
        self._disarm()
        self._failing_keys.clear()
        return self.without(*self.faults, *actions_and_groups)

    # --- processes ---

    def start_relay(self, group="relays", **options):
        relay = self.services.relay(**{"redis_url": through(self._redis, self.services.redis_url)} | options)
        self._groups[relay] = group
        self._restarts[relay] = partial(self.start_relay, group, **options)

    def start_worker(self, group="workers", new_consumer=copying):
        worker = self.services.worker(new_consumer(retry=_RETRY), **self._options())
        self._groups[worker] = group
        self._restarts[worker] = partial(self.start_worker, group, new_consumer)

    def start_command(self, *, is_check=False, **options):
        """Replace any running command, take the first step, and return the `Command`."""
        self.end_command()
        self._command = Command(self.services.settings(**self._options() | options), is_check=is_check)
        self.step_command()
        return self._command

    def end_command(self):
        self._disarm()
        if self._command:
            self._command.close()

    def _options(self):
        return {
            "database_url": through(self._postgres, self.services.store.url),
            "redis_url": through(self._redis, self.services.redis_url),
            "claim_seconds": 0.5,
            "takeover_seconds": 2,
        }

    def members(self, group):
        return [loop for loop in self.services.loops if self._groups[loop] == group]

    def stop(self, group):
        self._disarm()
        for loop in self.members(group):
            self.services.stop(loop)

    def _stop_all(self):
        """Stop the processes while the proxies are open."""
        self.end_command()
        for group in set(self._groups.values()):
            self.stop(group)

    def _choose(self, kind):
        running = [loop for loop in self.services.loops if self._groups[loop] not in self._excluded]
        return self.random.choice([loop for loop in running if isinstance(loop, kind)])

    def _step_worker(self):
        self.step(self._choose(Worker))

    def _step_relay(self):
        self.step(self._choose(Relay))

    def step(self, loop):
        try:
            loop.run_once()
        except Exception as error:
            if not (isinstance(error, _OUTAGES) or is_retryable(error)):
                raise
            self.tally["outages"] += 1
            if isinstance(loop, Worker):
                loop._failed(error)  # as `run` does
        if isinstance(loop, Worker):
            self.tally["deleted rows"] += self.tables.check_losses()
        for thread in threading.enumerate():
            if thread.name == "outbox-snapshot":
                thread.join()

    def step_command(self):
        command = self._command
        if not (command and command.is_running):
            return
        before = self.tables.row_versions()
        command.step()
        self.tally["deleted rows"] += self.tables.check_losses()
        if command.is_check:
            assert self.tables.row_versions() == before, "a check has written"

    # --- faults ---

    def _inject_failures(self):
        write_rows = changes.write_rows

        def write_events(connection, layout, rows, *rest):
            written = write_rows(connection, layout, rows, *rest)
            if self._failing_keys & {int(row.key) for row in rows}:
                self.tally["failed events"] += 1
                raise RuntimeError("an injected failure")
            return written

        def write_entries(*arguments):
            written = write_rows(*arguments)
            if self._fails_next_step:
                self._fails_next_step = False
                raise psycopg.errors.LockNotAvailable("an injected failure")
            return written

        self.enter_context(mock.patch.object(changes, "write_rows", write_events))
        self.enter_context(mock.patch.object(comparing, "write_rows", write_entries))

    def _choose_failing_keys(self):
        self._failing_keys = set(self.random.sample(BUSY_KEYS, 3))

    def _fail_resync_step(self):
        self._fails_next_step = True

    def expire_claim(self):
        """Its runner is dead, or continues like a process that was frozen."""
        self.services.expire_claims()
        loop_clock.advance(10)  # the workers' next survey is due

    def _lose_redis_message(self):
        self._cut_once(self._redis, self.random.choice(_COMMANDS))

    def _lose_commit_message(self):
        self._cut_once(self._postgres, b"COMMIT")

    def _cut_once(self, proxy, pattern):
        """Lose the next such request, or its reply."""
        moment = self.random.choice(["before", "after"])
        proxy.cut_at(pattern, {1: moment}.get)

    def _disarm(self):
        for proxy in (self._redis, self._postgres):
            proxy.cut_at(b"COMMIT", lambda _: None)

    def _kill_worker(self):
        self.kill(self._choose(Worker))

    def _kill_relay(self):
        self.kill(self._choose(Relay))

    def kill(self, loop):
        """Replace a process."""
        if isinstance(loop, Worker):
            loop._leave_groups = lambda: None  # it acknowledges and releases nothing
        self._disarm()
        self.services.stop(loop)
        self._restarts.pop(loop)()

    def _lose_snapshots(self):
        self.services.catalog.execute("DELETE FROM outbox_snapshots")

    def flush_redis(self):
        self.services.redis.flushall()

    def crash_catalog(self):
        self.services.catalog = self._crash(self._catalog_server, self.services.catalog)
        self.tables.connect_writers()

    def crash_store(self):
        self.services.store = self._crash(self._store_server, self.services.store)

    def _crash(self, server, database):
        """Send SIGKILL to every process of a server, let it recover, and return a new connection."""
        server.kill()
        database.close()
        server.start()
        return self.enter_context(connect(database.url, autocommit=True))
