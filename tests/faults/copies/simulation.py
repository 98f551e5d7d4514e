"""Resync a copy again and again, while a seed chooses the writes, the faults and the process that takes each step.

The oracle is the source table. A row's ``life`` changes when it is inserted or gets another key, and its ``revision``
rises with every write. A copy may therefore lose a row only if the source no longer has that life, and no revision may
go back. Retries and claims expire by the servers' clocks, so a seed fixes the choices but not every interleaving.
"""

# ruff: noqa: S608 - the tests choose every interpolated value

import itertools
import random
import threading
from collections import Counter
from contextlib import ExitStack, closing
from unittest import mock

import psycopg

from consumer import Retry
from consumer.copies import changes, comparing
from consumer.operations.resync import Unfinished, opened
from consumer.worker import Worker
from outbox.errors import DatabaseUnavailable, TransportError
from outbox.relay import Relay
from outbox.relay.loop import is_retryable
from outbox.retry import Stop
from tests.support import loop_clock
from tests.support.copies import copying
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

_SHAPE = "(id int PRIMARY KEY, cents int, life int, revision int)"
_COLUMNS = "id, cents, life, revision"
_AUDIT = """
    CREATE TABLE losses (id int, life int, is_deletion boolean);
    CREATE FUNCTION note_loss() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN INSERT INTO losses VALUES (OLD.id, OLD.life, TG_OP = 'DELETE'); RETURN NULL; END $$;
    CREATE TRIGGER deleted AFTER DELETE ON prices FOR EACH ROW EXECUTE FUNCTION note_loss();
    CREATE TRIGGER reverted AFTER UPDATE ON prices FOR EACH ROW WHEN (NEW.revision < OLD.revision)
        EXECUTE FUNCTION note_loss()
"""
#: The writers use only these keys. Damage hits only others, because an event could repair it first.
_BUSY_KEYS = range(1, 17)
_QUIET_KEYS = range(101, 113)
_WRITES = [
    "UPDATE products SET cents = {number}, revision = {number} WHERE id = {key}",
    "UPDATE products SET cents = cents + 1, revision = {number} WHERE id IN ({key}, {other})",
    "DELETE FROM products WHERE id = {key}",
    "INSERT INTO products VALUES ({key}, 0, {number}, {number}) ON CONFLICT DO NOTHING",
    """UPDATE products SET id = {other}, life = {number}, revision = {number}
        WHERE id = {key} AND NOT EXISTS (SELECT FROM products WHERE id = {other})""",
]
#: The table, the statement, and what the copy's row then is.
_DAMAGE = [
    ("products", "DELETE FROM products WHERE id = {key}", "extra"),
    ("products", "UPDATE products SET cents = cents + 1 WHERE id = {key}", "different"),
    ("products", "INSERT INTO products VALUES ({number}, 0, {number}, 0)", "missing"),
    ("prices", "DELETE FROM prices WHERE id = {key}", "missing"),
    ("prices", "UPDATE prices SET cents = NULL WHERE id = {key}", "different"),
    ("prices", "INSERT INTO prices VALUES ({number}, 0, {number}, 0)", "extra"),
]
#: Parts of the Redis commands that can be lost: a request for a page, its reply, and the delivery of events.
_COMMANDS = [b" snapshot", b":snapshot", b"EVALSHA", b"XREADGROUP", b"XACK"]
#: The time that an action takes. A lost request is then repeated after a few actions.
_ACTION_SECONDS = 0.25
_OUTAGES = (DatabaseUnavailable, TransportError)
_RETRY = Retry(attempts=1000, first_seconds=0.2, longest_seconds=0.5)


class _Writer:
    """A connection of the catalog, with the keys that its open transaction may have locked."""

    def __init__(self, connection):
        self.connection = connection
        self.keys = set()

    def end(self, *, commits):
        if commits:
            self.connection.commit()
        else:
            self.connection.rollback()
        self.keys.clear()


class Simulation(ExitStack):
    """One run. The Redis server of `services` is flushed, so it must be the test's own.

    Attributes:
        tally: How often each action was taken, and the rows that resyncs have found.
    """

    def __init__(self, services, seed):
        super().__init__()
        self.tally = Counter()
        self._services = services
        self._random = random.Random(seed)
        self._numbers = itertools.count(1000)
        self._undamaged = set(_QUIET_KEYS)
        self._failing_keys = set()
        self._fails_next_step = False
        self._command = None
        self._kept = 0  # extra rows that the last resync has left
        self._redis = self.enter_context(Proxy(port_of(services.redis_url)))
        self._postgres = self.enter_context(Proxy(port_of(services.store.url)))
        self._writers = [_Writer(services.connect(services.catalog.url)) for _ in range(3)]
        self._weights = {
            self._step_worker: 40,
            self._step_relay: 20,
            self._step_command: 30,
            self._write: 14,
            self._end_transaction: 6,
            self._choose_failing_keys: 1,
            self._fail_resync_step: 1,
            self._expire_claim: 3,
            self._lose_redis_message: 1,
            self._lose_commit_message: 0.7,
            self._kill_worker: 0.5,
            self._kill_relay: 0.4,
            self._lose_snapshots: 0.3,
            self._flush_redis: 0.3,
        }

    def run(self, resyncs):
        """Raise AssertionError if a promise is broken."""
        self._create_tables()
        self._inject_failures()
        for _ in range(2):
            self._start_relay()
            self._start_worker()
        self.callback(self._end_command)
        self.callback(self._stop_loops)
        filled = self._until_compared("fill", None)
        assert (filled.extra, filled.kept, filled.different, filled.rejected) == (0, 0, 0, 0), "false alarm"
        for number in range(resyncs):
            self._resync(damaged_rows=5 * (number % 2))
        self._settle()

    # --- setup ---

    def _create_tables(self):
        services = self._services
        services.create(rows=0, shape=_SHAPE, columns=["cents", "life", "revision"])
        services.store.execute(_AUDIT)
        services.catalog.record_rows()
        keys = [*_BUSY_KEYS[::2], *_QUIET_KEYS]
        services.write_unrecorded(f"INSERT INTO products SELECT id, 0, id, 0 FROM unnest(ARRAY{keys}) id")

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

    def _options(self):
        return {
            "database_url": through(self._postgres, self._services.store.url),
            "redis_url": through(self._redis, self._services.redis_url),
            "claim_seconds": 0.5,
            "takeover_seconds": 2,
        }

    def _start_relay(self):
        self._services.relay(redis_url=through(self._redis, self._services.redis_url))

    def _start_worker(self):
        self._services.worker(copying(retry=_RETRY), **self._options())

    def _stop_loops(self):
        """Stop them while the proxies are open."""
        self._disarm()
        for loop in list(self._services.loops):
            self._services.stop(loop)

    # --- resyncs ---

    def _resync(self, damaged_rows):
        expected = self._damage(damaged_rows)
        expected["extra"] += self._kept
        earlier = self._state().outcome
        for _ in range(4):  # so that transactions are open when the relay takes the floor
            self._write()
        if self._random.random() < 0.5:
            self._start_command()
            found = self._until_compared("command", earlier)
            self._end_command()
        else:  # as `outbox record-rows` ends. Its events would repair some of the damage.
            self._services.catalog.execute("UPDATE outbox_recordings SET repaired = _outbox_next_version()")
            found = self._until_compared("record-rows", earlier)
            assert not found.kept
        counted = Counter(missing=found.missing, extra=found.extra + found.kept, different=found.different)
        assert counted == expected, "wrong count"
        assert not found.rejected
        self._kept = found.kept
        self.tally.update(counted, behind=found.behind, resyncs=1)

    def _damage(self, rows):
        damage = Counter()
        for _ in range(rows):
            table, statement, kind = self._random.choice(_DAMAGE)
            key = self._random.choice(sorted(self._undamaged))
            self._undamaged.remove(key)
            database = self._services.store if table == "prices" else self._services.catalog
            with database.transaction():
                database.execute("SET LOCAL session_replication_role = replica")
                database.execute(statement.format(key=key, number=next(self._numbers)))
            damage[kind] += 1
        return damage

    def _until_compared(self, cause, earlier):
        """Take random actions until a resync has finished, and return its differences."""

        def act():
            [action] = self._random.choices(list(self._weights), list(self._weights.values()))
            self.tally[action.__name__.lstrip("_")] += 1
            action()
            loop_clock.advance(_ACTION_SECONDS)
            state = self._state()
            return state and not state.resync and state.outcome != earlier and state.outcome

        outcome = eventually(act, 120, f"the resync ({cause}) finishes", poll_seconds=0)
        assert outcome.cause == cause, "a resync that was replaced has finished"
        assert not outcome.outboxes
        return outcome.differences

    def _settle(self):
        """End the faults. The events alone must then make the copy equal, except for the rows that were kept."""
        self._disarm()
        self._failing_keys.clear()
        for writer in self._writers:
            writer.end(commits=True)
        recorded = set(self._services.catalog.execute("SELECT event_id FROM outbox"))
        processed = "SELECT event_id FROM processed_messages WHERE outcome <> 'waiting'"

        def has_caught_up():
            for loop in self._services.loops:
                self._step(loop)
            return recorded <= set(self._services.store.execute(processed))

        eventually(has_caught_up, poll_seconds=0.001)
        assert len(self._services.differing(_COLUMNS)) == self._kept, "the copy differs"
        assert not self._services.store.value("SELECT count(*) FROM dead_letters")

    def _state(self):
        return next(iter(self._services.states()), None)

    def _check_losses(self):
        """No writer commits during a step, so the source is as it was when the step lost these rows."""
        for key, life, is_deletion in self._services.store.execute("DELETE FROM losses RETURNING *").fetchall():
            assert is_deletion, f"row {key} went back to an earlier revision"
            is_live = self._services.catalog.value("SELECT count(*) FROM products WHERE life = %s", (life,))
            assert not is_live, f"live row {key} was deleted"
            self.tally["deleted rows"] += 1

    # --- processes ---

    def _choose(self, kind):
        return self._random.choice([loop for loop in self._services.loops if isinstance(loop, kind)])

    def _step_worker(self):
        self._step(self._choose(Worker))

    def _step_relay(self):
        self._step(self._choose(Relay))

    def _step(self, loop):
        try:
            loop.run_once()
        except Exception as error:
            if not (isinstance(error, _OUTAGES) or is_retryable(error)):
                raise
            self.tally["outages"] += 1
            if isinstance(loop, Worker):
                loop._failed(error)  # as `run` does
        if isinstance(loop, Worker):
            self._check_losses()
        for thread in threading.enumerate():
            if thread.name == "outbox-snapshot":
                thread.join()

    def _start_command(self):
        self._disarm()  # a command that fails before its claim begins no resync
        self._command = self._command_steps()
        next(self._command)

    def _command_steps(self):
        consumer = copying()
        [copy] = consumer.copies
        stopping = mock.Mock(Stop, **{"wait.return_value": False})
        with opened(consumer, self._services.settings(**self._options())) as resyncer:
            source = resyncer.sources(copy, stopping)[""]
            with closing(resyncer.run(resyncer.begin(copy, "", source), stopping)) as steps:
                yield from steps

    def _step_command(self):
        if self._command is None:
            return
        try:
            next(self._command)
        except (StopIteration, Unfinished, *_OUTAGES):
            self._command = None
        self._check_losses()

    def _end_command(self):
        if self._command:
            self._command.close()
        self._command = None

    # --- writes ---

    def _write(self):
        writer = self._random.choice(self._writers)
        locked = {key for other in self._writers if other is not writer for key in other.keys}
        free = [key for key in _BUSY_KEYS if key not in locked]
        if len(free) < 2:
            return
        key, other = self._random.sample(free, 2)
        writer.keys |= {key, other}
        statement = self._random.choice(_WRITES)
        writer.connection.execute(statement.format(key=key, other=other, number=next(self._numbers)))

    def _end_transaction(self):
        """The first writer's transactions last longest."""
        [writer] = self._random.choices(self._writers, [1, 2, 3])
        writer.end(commits=self._random.random() < 0.8)

    # --- faults ---

    def _choose_failing_keys(self):
        self._failing_keys = set(self._random.sample(_BUSY_KEYS, 3))

    def _fail_resync_step(self):
        self._fails_next_step = True

    def _expire_claim(self):
        """Its runner is dead, or continues like a process that was frozen."""
        self._services.expire_claims()
        loop_clock.advance(10)  # the workers' next survey is due

    def _lose_redis_message(self):
        self._cut_once(self._redis, self._random.choice(_COMMANDS))

    def _lose_commit_message(self):
        self._cut_once(self._postgres, b"COMMIT")

    def _cut_once(self, proxy, pattern):
        """Lose the next such request, or its reply."""
        moment = self._random.choice(["before", "after"])
        proxy.cut_at(pattern, {1: moment}.get)

    def _disarm(self):
        for proxy in (self._redis, self._postgres):
            proxy.cut_at(b"COMMIT", lambda _: None)

    def _kill_worker(self):
        worker = self._choose(Worker)
        worker._leave_groups = lambda: None  # it acknowledges and releases nothing
        self._disarm()
        self._services.stop(worker)
        self._start_worker()

    def _kill_relay(self):
        self._disarm()
        self._services.stop(self._choose(Relay))
        self._start_relay()

    def _lose_snapshots(self):
        self._services.catalog.execute("DELETE FROM outbox_snapshots")

    def _flush_redis(self):
        self._services.redis.flushall()
