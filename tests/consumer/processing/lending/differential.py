"""Compare random programs that are called directly with the same programs in a handler that fails once.

A program is generated during its direct run. After each step, the server reports which actors have uncommitted writes
or an aborted transaction. That keeps the program from blocking and from reading uncommitted rows, and it shows,
independently of the code under test, whether the handler may fail by name.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, NamedTuple

from consumer import Consumer
from consumer.processing.processor import Processor
from tests.support.bank import Bank, delivery

#: The foreign key's mode and the unique constraint's. Each needs another check at commit.
SCHEMAS = [("DEFERRABLE INITIALLY DEFERRED", ""), ("DEFERRABLE INITIALLY DEFERRED", "DEFERRABLE"), ("", "")]
TABLES = """
    CREATE TABLE items (
        id int PRIMARY KEY, actor int, parent int, code int,
        tenant text DEFAULT nullif(current_setting('app.tenant', true), '')
    );
    CREATE TABLE counters (id int PRIMARY KEY, value bigint);
    CREATE FUNCTION add_item(int, int) RETURNS int LANGUAGE sql
        AS 'INSERT INTO items (id, actor) VALUES ($1, $2) RETURNING id';
    CREATE FUNCTION claims_to_read(int, int) RETURNS int STABLE LANGUAGE plpgsql
        AS 'BEGIN RETURN add_item($1, $2); END';
    CREATE VIEW adding AS SELECT id AS actor, generate_series AS key, claims_to_read(generate_series, id)
        FROM counters, generate_series(1, 40)
"""
CONSTRAINTS = """
    ALTER TABLE items DROP CONSTRAINT IF EXISTS parent, DROP CONSTRAINT IF EXISTS code,
        ADD CONSTRAINT parent FOREIGN KEY (parent) REFERENCES items {}, ADD CONSTRAINT code UNIQUE (code) {}
"""
RESET = """
    DELETE FROM items; DELETE FROM counters; DELETE FROM message_failures;
    INSERT INTO items (id, actor, code) VALUES (0, -1, 0); INSERT INTO counters SELECT generate_series(-1, 3), 0
"""
ROWS = "SELECT ARRAY(SELECT i::text FROM items i ORDER BY id) || ARRAY(SELECT c::text FROM counters c ORDER BY id)"
#: A row lock or advisory lock counts as a write, because a rollback must not release another session's either.
OBSERVE = f"""
    SELECT ARRAY(
        SELECT pid FROM pg_locks JOIN pg_database d ON d.oid = database AND datname = current_database()
        WHERE relation IN ('items'::regclass, 'counters'::regclass) AND mode IN ('RowExclusiveLock', 'RowShareLock')
            OR locktype = 'advisory' AND objid = 1
    ), ARRAY(
        SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND state LIKE '%(aborted)'
    ), ({ROWS})
"""  # noqa: S608 - constants
SQL = {
    "read": """SELECT nullif(current_setting('app.tenant', true), ''),
        ARRAY(SELECT id FROM items WHERE actor <> ALL ('{{{hidden}}}') ORDER BY id)""",
    "bad_read": "SELECT 1 / 0",
    "advisory": "SELECT pg_try_advisory_xact_lock_shared(1)",
    "set_local": "SET LOCAL app.tenant = 't{key}'",
    "set_config": "SELECT set_config('app.tenant', 't{key}', true)",
    "insert": "INSERT INTO items (id, actor) VALUES ({key}, {actor})",
    "function": "SELECT add_item({key}, {actor})",
    "stable": "SELECT claims_to_read({key}, {actor})",
    "view": "SELECT * FROM adding WHERE key = {key} AND actor = {actor}",
    "with_insert": "WITH new AS (INSERT INTO items (id, actor) VALUES ({key}, {actor}) RETURNING id) TABLE new",
    "update": "UPDATE counters SET value = value * 2 + {key} WHERE id = {actor}",
    "update_shared": "UPDATE counters SET value = value * 2 + {key} WHERE id = -1",
    "lock": "SELECT id FROM counters WHERE id = {actor} FOR UPDATE",
    "delete": "DELETE FROM items WHERE id = (SELECT min(id) FROM items WHERE actor = {actor})",
    "duplicate": "INSERT INTO items (id, actor, code) VALUES ({key}, {actor}, 0)",
    "orphan": "INSERT INTO items (id, actor, parent) VALUES ({key}, {actor}, -{key})",
    "adopt": "UPDATE items SET parent = 0 WHERE actor = {actor} AND parent < 0",
}
#: Relative frequencies of the operations.
WRITES = {
    "insert": 4, "function": 2, "with_insert": 1, "update": 2, "update_shared": 2, "lock": 1, "delete": 1,
    "duplicate": 3, "orphan": 2, "adopt": 1, "add": 2, "save": 3, "save_duplicate": 1, "stable": 3, "view": 3,
}  # fmt: skip
OTHERS = {
    "read": 5, "bad_read": 1, "set_local": 2, "set_config": 1, "bound_set_config": 1, "remember": 4,
    "savepoint": 5, "release": 3, "rollback_to": 3, "commit": 8, "rollback": 3, "close": 2,
    "advisory": 3,
}  # fmt: skip


class Step(NamedTuple):
    """One operation. `key` is unique in the program, and `hidden` lists the other actors with uncommitted writes."""

    actor: int
    operation: str
    key: int
    hidden: str = ""

    @property
    def sql(self) -> str:
        return SQL[self.operation].format(**self._asdict())


@dataclass
class Log:
    """What a run has observed: the results of steps and immediate hooks, and the after-commit hooks."""

    steps: list[object] = field(default_factory=list)
    hooks: list[object] = field(default_factory=list)


class Actor(ABC):
    """A session or connection."""

    has_unflushed = False
    #: Whether a rollback listener has run after a commit of work that was stored before the first transaction.
    has_ambiguous_work = False

    @abstractmethod
    def perform(self, step: Step) -> object:
        """Return the step's result."""


class Application(ABC):
    """A library and driver.

    Attributes:
        database: The value for ``Consumer(database=…)``.
    """

    database: Any

    @abstractmethod
    def actors(self, seed: int, log: Log, session: Any = None) -> list[Actor]:
        """Create the actors of a seed. `session` is the handler's second argument."""

    def call(self, function: Callable[[], None]) -> None:
        """Call a function that uses actors, outside a handler."""
        function()

    def handler(self, function: Callable[[Any], None]) -> Callable[..., object]:
        return lambda event, session: function(session)


def perform(actors: list[Actor], step: Step, log: Log) -> object:
    """Catch every error, so that the event must fail even if the program hides a HandlerMisuse."""
    try:
        result = actors[step.actor].perform(step)
    except Exception as error:
        cause = getattr(error, "orig", None) or error.__cause__
        result = f"{type(error).__name__} {getattr(cause, 'sqlstate', None) or getattr(cause, 'pgcode', None)}"
    log.steps.append((step, result))
    return result


class DirectRun:
    """Generates a program and runs it.

    Attributes:
        hazards: The reasons for which a handler may fail by name.
    """

    def __init__(self, bank: Bank, application: Application, seed: int) -> None:
        self._bank, self._random = bank, random.Random(seed)
        self.program: list[Step] = []
        self.log, self.hazards = Log(), set()
        self._writers: dict[int, int] = {}  # actors by process id
        self._aborted: dict[int, int] = {}
        bank.connection.execute(RESET)
        [self.rows] = bank.column(ROWS)
        live = Log()
        self._actors = application.actors(seed, live)
        application.call(lambda: self._run(live))

    def _run(self, log: Log) -> None:
        try:
            for number, operation in self._choose():
                self._step(number, operation, log)
            if self._writers or any(actor.has_unflushed for actor in self._actors):
                self.hazards.add("left open")
            if any(actor.has_ambiguous_work for actor in self._actors):
                self.hazards.add("work that looks like settings")
            self.log = Log(list(log.steps), list(log.hooks))
        finally:
            for number, actor in enumerate(self._actors):
                actor.perform(Step(number, "close", 0))

    def _choose(self) -> Iterator[tuple[int, str]]:
        chance, numbers = self._random, range(len(self._actors))
        style = chance.choice(["careful", "careful", "careful", "overlapping", "overlapping", "forgetful", "aborting"])
        number, may_overlap, may_commit_aborted = 0, style == "overlapping", style == "aborting"
        for _ in range(chance.randint(8, 28)):
            number = chance.choice(numbers) if chance.random() < 0.4 else number
            weights = WRITES | OTHERS
            if self._other_writers(number):
                weights = weights | {"update_shared": 0, "insert": 20, "rollback": 12} if may_overlap else dict(OTHERS)
            if number in self._aborted.values():
                weights |= {"rollback": 30, "rollback_to": 30, "commit": 60 if may_commit_aborted else 0}
            yield number, chance.choices(list(weights), list(weights.values()))[0]
        for number in chance.sample(numbers, len(numbers)):
            if number and (style == "forgetful" or chance.random() < 0.1):  # a handler would commit actor 0
                continue
            may_commit = may_commit_aborted or number not in self._aborted.values()
            yield number, "commit" if may_commit and chance.random() < 0.7 else "rollback"
            if number == 0 or chance.random() < 0.5:
                yield number, "close"

    def _other_writers(self, number: int) -> list[int]:
        return sorted(set(self._writers.values()) - {number})

    def _step(self, number: int, operation: str, log: Log) -> None:
        others, rows_before = self._other_writers(number), self.rows
        step = Step(number, operation, len(self.program) + 1, ",".join(map(str, others)))
        self.program.append(step)
        if operation == "commit" and number in self._aborted.values():
            self.hazards.add("aborted commit")
        result = perform(self._actors, step, log)
        [(writers, aborted, self.rows)] = self._bank.connection.execute(OBSERVE, prepare=True).fetchall()
        self._writers = {pid: self._writers.get(pid, number) for pid in writers}
        self._aborted = {pid: self._aborted.get(pid, number) for pid in aborted}
        has_written = number in self._writers.values() or self.rows != rows_before or str(result).endswith("23503")
        has_written |= operation in ("adopt", "delete") and result == 0  # in autocommit mode, its lock is already gone
        if others and has_written:
            self.hazards.add("overlap")


class Comparison:
    """Runs programs in the handler of one consumer."""

    def __init__(self, bank: Bank, application: Application) -> None:
        self._bank, self._application = bank, application
        consumer = Consumer("bank", topics=["bank"], database=application.database)
        consumer.on("run")(application.handler(self._handle))
        self.processor = Processor(consumer, bank.engine())

    def _handle(self, session: Any) -> None:
        self._logs.append(log := Log())
        actors = self._application.actors(self._seed, log, session)
        for step in self._program:
            perform(actors, step, log)
        self._results.append(list(log.steps))
        if len(self._logs) == 1:
            raise RuntimeError("the first attempt fails")

    def check(self, seed: int) -> str:
        """Assert that the handler matches the direct run or fails by name, and return which it did."""
        bank = self._bank
        direct = DirectRun(bank, self._application, seed)
        self._seed, self._program, self._logs, self._results = seed, direct.program, [], []
        bank.connection.execute(RESET)
        untouched = bank.column(ROWS)
        try:
            _same("outcome", self.processor.process([delivery("run", key=None)]), ["retry"])
            _same("rows after the failure", bank.column(ROWS), untouched)
            outcomes = bank.retry(self.processor)
            _same("hooks of the failed attempt", self._logs[0].hooks, [])
            if outcomes == ["applied"]:
                for results in self._results:
                    for actual, expected in zip_longest(results, direct.log.steps):
                        _same("step", actual, expected)
                _same("rows", bank.column(ROWS), [direct.rows])
                for actual, expected in zip_longest(self._logs[1].hooks, direct.log.hooks):
                    _same("hook", actual, expected)
                return "same despite a hazard" if direct.hazards else "same"
            [(error_class, error)] = bank.rows("SELECT error_class, error FROM message_failures")
            _same(f"error ({error})", error_class.rpartition(".")[2], "HandlerMisuse")
            assert direct.hazards, f"failed without a hazard: {error}"
            _same("rows after failing by name", bank.column(ROWS), untouched)
            _same("hooks after failing by name", self._logs[1].hooks, [])
        except AssertionError as error:
            raise AssertionError("\n".join([f"seed {seed}: {error}", *map(str, direct.log.steps)])) from None
        return "failed by name"


def _same(what: str, actual: object, expected: object) -> None:
    assert actual == expected, f"{what}: {actual} instead of {expected}"


def compare(bank: Bank, application: Application, seeds: Iterable[int]) -> Counter[str]:
    """Check each seed, and print and return the number of programs with each result."""
    results: Counter[str] = Counter()
    bank.connection.execute(TABLES)
    for number, modes in enumerate(SCHEMAS):
        bank.connection.execute(CONSTRAINTS.format(*modes))
        comparison = Comparison(bank, application)  # a new processor reads the catalogs again
        try:
            results.update(comparison.check(seed) for seed in seeds if seed % len(SCHEMAS) == number)
        finally:
            comparison.processor.close()
    print(f"{results.total()} programs, {results['failed by name'] / results.total():.0%} failed by name: {results}")
    assert results["same"] >= results.total() / 3, "too few programs are free of hazards"
    return results
