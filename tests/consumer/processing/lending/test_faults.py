"""Lost replies, lost connections and PostgreSQL crashes with ``Consumer(database=…)``."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any

import pytest
from sqlalchemy import text

from consumer import Consumer, Envelope, Reject
from consumer.processing import durability
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.outcomes import APPLIED, DEAD, RETRY
from consumer.worker.restores.checkpoints import Checkpointer
from outbox.embedded import PostgresServer
from outbox.errors import DatabaseUnavailable
from tests.consumer.processing.test_barrier import System, consumer_server, process_group
from tests.consumer.processing.test_barrier import server as server
from tests.support.committing_service import DRIVERS, CommittingService
from tests.support.proxy import Proxy, When, port_of, through
from tests.support.wal import wal_writer_suspended

pytestmark = pytest.mark.xdist_group("lending faults")

ADD_EFFECT = text("INSERT INTO effects (number) VALUES (:n)")
DISCONNECT = text("SELECT pg_terminate_backend(pg_backend_pid())")
CHAINED_COMMIT, LAST_COMMIT = b"COMMIT AND CHAIN", b"COMMIT\0"


def setups(*in_ci: str, pooled: bool = True) -> pytest.MarkDecorator:
    """Run a test on each driver, directly and through PgBouncer. The setups that are not `in_ci` repeat those."""
    names = [*DRIVERS, *(f"{driver}-pooled" for driver in DRIVERS if pooled)]
    marked = [pytest.param(name, marks=pytest.mark.long if name in in_ci else pytest.mark.extended) for name in names]
    return pytest.mark.parametrize("system", marked, indirect=True)


class JoinedSystem(System):
    """A `System` whose handler commits its own session.

    Attributes:
        proxy: Carries only the application's connections.
        hooks: The event of each after-commit hook that ran. Only events of the type "hooked" have one.
        then: Called at the end of the handler.
    """

    def join(self, driver: str, *, pooled: bool) -> None:
        self.proxy = self._stack.enter_context(Proxy(port_of(self.url)))
        service = CommittingService(driver, through(self.proxy, self.url), pooled=pooled)
        self.service = self._stack.enter_context(closing(service))
        self.hooks: list[int] = []
        self.then: Callable[[int], object] = lambda _: None
        self.consumer = Consumer("ledger", topics=["payments"], database=service.database)
        for type in ("paid", "hooked"):
            self.consumer.on(type)(service.handler(self.apply))

    def apply(self, event: Envelope, session: Any) -> None:
        self.calls.append(event.payload)
        hook = partial(self.hooks.append, event.payload) if event.type == "hooked" else None
        session.execute(ADD_EFFECT, {"n": event.payload}, hook)
        self.then(event.payload)

    def cut_first(self, request: bytes, when: When) -> None:
        if self.service.driver == "asyncpg" and request == LAST_COMMIT:
            request = b"COMMIT;"
        self.proxy.cut_at(request, lambda number: when if number == 1 else None)

    def assert_settled(self, *effects: int) -> None:
        """Like `assert_durable`, without the cost of a crash."""
        assert (self.pending(), self.effects()) == (0, list(effects))
        assert self.query("SELECT error FROM message_failures UNION ALL SELECT error FROM dead_letters") == []


@pytest.fixture
def system(
    request: pytest.FixtureRequest, server: PostgresServer, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[JoinedSystem]:
    monkeypatch.setattr(durability, "_FLUSH_SECONDS", math.inf)  # flushes must not depend on machine load
    driver, _, pooled = request.param.partition("-")
    if driver == "django":
        request.getfixturevalue("django_database_url")
    with ExitStack() as stack:
        made = JoinedSystem(server.start(), redis_url, prefix, stack)
        made.query("TRUNCATE effects, dead_letters, message_failures")
        if pooled:
            made.url = request.getfixturevalue("own_bouncer")(server.url).through(server.url)
        made.join(driver, pooled=bool(pooled))
        stack.enter_context(wal_writer_suspended(server))
        yield made


Before = Callable[..., None]


@pytest.fixture
def before(monkeypatch: pytest.MonkeyPatch) -> Before:
    """Run an action before the nth call of a `WorkerTransactions` method."""

    def patch(method: str, action: Callable[[], object], nth: int = 1) -> None:
        original, calls = getattr(WorkerTransactions, method), []

        def patched(*arguments: Any, **options: Any) -> Any:
            calls.append(method)
            if len(calls) == nth:
                action()
            return original(*arguments, **options)

        monkeypatch.setattr(WorkerTransactions, method, patched)

    return patch


@pytest.mark.core
@setups(*DRIVERS)
@pytest.mark.parametrize(
    ("commit", "when", "calls"),
    [
        pytest.param(CHAINED_COMMIT, "after", [1, 2], id="chained-reply"),
        pytest.param(CHAINED_COMMIT, "before", [1, 1, 2], id="chained-request"),
        pytest.param(LAST_COMMIT, "after", [1, 2], id="last-reply"),
        pytest.param(LAST_COMMIT, "before", [1, 2, 2], id="last-request"),
    ],
)
def test_a_lost_commit_message_repeats_no_effect(
    system: JoinedSystem, commit: bytes, when: When, calls: list[int]
) -> None:
    worker = system.worker()
    system.publish(1, 2)
    system.cut_first(commit, when)
    assert process_group(worker) == {APPLIED: 2}
    assert (system.proxy.cuts, system.calls) == (1, calls)
    system.assert_settled(1, 2)


@setups("psycopg2", "asyncpg", pooled=False)
@pytest.mark.parametrize("fault", ["before", "after", "crash"])
def test_a_fault_among_prepared_ledger_inserts_repeats_no_effect(system: JoinedSystem, before: Before, fault) -> None:
    """Only a long group after the first prepares its insert. The message that is lost contains the PREPARE."""
    worker = system.worker()
    system.publish(1)
    process_group(worker)
    system.publish(*range(2, 11))
    if fault == "crash":
        before("yield_to_barrier", system.crash)
    system.proxy.cut_at(b"EXECUTE consumer_", lambda n: fault if n == 1 and fault != "crash" else None)
    assert process_group(worker) == {APPLIED: 9}
    assert (system.proxy.cuts, system.lost) == ((0, [9]) if fault == "crash" else (1, []))
    system.assert_settled(*range(1, 11))


@setups(*DRIVERS, pooled=False)
@pytest.mark.parametrize(("when", "hooks"), [("after", [2]), ("before", [1, 2])])
def test_a_lost_commit_message_repeats_no_hook(system: JoinedSystem, when: When, hooks: list[int]) -> None:
    """Hooks run at most once: after a lost reply, the worker cannot tell that the commit was its own."""
    worker = system.worker()
    system.publish(1, 2, type="hooked")
    system.cut_first(LAST_COMMIT, when)
    assert process_group(worker) == {APPLIED: 2}
    assert (system.proxy.cuts, system.hooks) == (1, hooks)
    system.assert_settled(1, 2)


@pytest.mark.core
@setups("psycopg", "asyncpg")
def test_acknowledged_events_survive_a_crash(system: JoinedSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = system.worker()
    monkeypatch.setattr(Checkpointer, "save", lambda *_: None)  # it flushes too, which would conceal a missing barrier
    system.publish(1, 2, 3)
    assert process_group(worker) == {APPLIED: 3}
    system.assert_durable(1, 2, 3)


@pytest.mark.core
@setups("psycopg2", "psycopg-pooled", "asyncpg-pooled", "django")
def test_commits_lost_before_the_barrier_run_again(system: JoinedSystem, before: Before) -> None:
    worker = system.worker()
    system.publish(1, 2, 3)
    before("yield_to_barrier", system.crash)
    assert process_group(worker) == {APPLIED: 3}
    assert (system.lost, system.calls) == ([3], [1, 2, 3, 1, 2, 3])
    system.assert_durable(1, 2, 3)


@setups("psycopg2-pooled")
@pytest.mark.parametrize("step", ["begin", "invocation", "commit"])
def test_lost_commits_run_again_before_later_events(system: JoinedSystem, before: Before, step: str) -> None:
    """At ``begin``, only the chained transaction keeps a pooler from hiding the crash."""
    worker = system.worker()
    system.publish(1, 2, 3, 4)
    before(step, system.crash, nth=3)
    assert process_group(worker) == {APPLIED: 4}
    assert system.lost == [2]
    system.assert_durable(1, 2, 3, 4)


@setups("django-pooled")
def test_events_after_a_failure_do_not_overtake_lost_commits(system: JoinedSystem, before: Before) -> None:
    """No transaction is open after a rollback, so a pooler hides a crash at that moment."""

    def reject_second(number: int) -> None:
        if number == 2:
            raise Reject("invalid")

    worker, system.then = system.worker(), reject_second
    system.publish(1, 2, 3)
    before("begin", system.crash, nth=3)
    assert process_group(worker) == {APPLIED: 2, DEAD: 1}
    system.assert_durable(1, 3)


@pytest.mark.core
@setups("psycopg")
def test_a_hook_runs_after_a_durable_commit(system: JoinedSystem, before: Before) -> None:
    worker = system.worker()
    system.publish(1)
    system.publish(2, type="hooked")
    system.publish(3)
    before("after_transaction", system.crash)
    assert process_group(worker) == {APPLIED: 3}
    assert (system.lost, system.calls, system.hooks) == ([0], [1, 2, 3], [2])
    system.assert_settled(1, 2, 3)


@setups("psycopg2", "asyncpg", "django")
def test_stale_connections_after_a_restart_fail_no_event(system: JoinedSystem) -> None:
    worker = system.worker()
    system.publish(1)
    assert process_group(worker) == {APPLIED: 1}
    system.crash()
    system.publish(2, 3)
    assert process_group(worker) == {APPLIED: 2}
    assert system.calls == [1, 2, 3]
    system.assert_settled(1, 2, 3)


@pytest.mark.long
@pytest.mark.parametrize("system", ["psycopg2", "psycopg"], indirect=True)
def test_a_pool_of_stale_connections_is_not_an_outage(system: JoinedSystem) -> None:
    """The application opened them, for example in its lifespan or in hooks. Each outage would cost a backoff."""
    worker = system.worker()
    with ExitStack() as stack:
        for _ in range(5):
            stack.enter_context(system.service.database.kw["bind"].connect())
    system.proxy.cut()
    system.publish(1, 2)
    assert worker.run_once() == {APPLIED: 2}
    system.assert_settled(1, 2)


@setups("psycopg", pooled=False)
def test_a_restart_before_the_barrier_opens_no_gap(system: JoinedSystem, before: Before) -> None:
    system.query("TRUNCATE consumer_gaps, consumer_positions")  # of earlier tests
    worker = system.worker()
    system.publish(1, 2, 3)
    before("yield_to_barrier", system.crash)
    assert process_group(worker) == {APPLIED: 3}
    assert system.lost == [3]
    assert system.query("SELECT stream FROM consumer_gaps WHERE cause = 'unverified'") == []
    system.assert_durable(1, 2, 3)


@setups(*DRIVERS)
@pytest.mark.parametrize("caught", [False, True], ids=["propagated", "caught"])
def test_a_connection_lost_in_the_handler_runs_the_event_again(system: JoinedSystem, caught: bool) -> None:
    def disconnect_once(_: int) -> None:
        if system.calls == [1, 2]:
            with suppress(*[Exception] * caught):
                system.service.execute(DISCONNECT)

    worker, system.then = system.worker(), disconnect_once
    system.publish(1, 2, 3)
    assert process_group(worker) == {APPLIED: 3}
    assert system.calls == [1, 2, 2, 3]
    system.assert_settled(1, 2, 3)


@setups("asyncpg", "django", pooled=False)
@pytest.mark.parametrize("caught", [False, True], ids=["propagated", "caught"])
def test_a_handler_that_always_loses_its_connection_uses_no_attempt(system: JoinedSystem, caught: bool) -> None:
    def disconnect(number: int) -> None:
        if number == 2:
            with suppress(*[Exception] * caught):
                system.service.execute(DISCONNECT)

    worker, system.then = system.worker(), disconnect
    system.publish(1, 2, 3)
    assert process_group(worker) == {APPLIED: 2, RETRY: 1}
    assert (system.effects(), system.query("SELECT attempts FROM message_failures")) == ([1, 3], [0])


@pytest.fixture(scope="module")
def other_server() -> Iterator[PostgresServer]:
    with consumer_server() as running:
        yield running


@pytest.mark.core
@setups("psycopg2", pooled=False)
@pytest.mark.parametrize("kind", ["one event", "several events", "failure", "undecodable entry"])
def test_nothing_is_acknowledged_while_the_application_reaches_another_server(
    system: JoinedSystem, other_server: PostgresServer, kind: str
) -> None:
    worker, numbers = system.worker(), (1, 2, 3) if kind == "several events" else (1,)
    system.proxy.redirect(port_of(other_server.url))
    if kind == "undecodable entry":
        system._redis.xadd(system._stream, {b"data": b"no id"})
    else:
        system.publish(*numbers)
    if kind == "failure":
        system.then = lambda _: 1 / 0
    for _ in range(3):
        with pytest.raises(DatabaseUnavailable):
            worker.run_once()
            assert system.pending() == len(numbers)  # reports a loss in preference to the missing error
    assert (system.pending(), system.effects()) == (len(numbers), [])
    system.proxy.redirect(port_of(system.url))
    outcome = {"failure": RETRY, "undecodable entry": DEAD}.get(kind, APPLIED)
    assert process_group(worker) == {outcome: len(numbers)}
    assert (system.pending(), system.effects()) == (0, list(numbers) if outcome is APPLIED else [])
    assert len(system.query("SELECT id FROM dead_letters")) == (outcome is DEAD)
