"""The interface of `consumer.processing.transactions`, on each driver."""

import psycopg
import pytest
from sqlalchemy import event, text

from consumer import Consumer
from consumer.ledger import InsertResult, Ledger
from consumer.ledger.catalog import CatalogCache
from consumer.processing.barrier import Barrier
from consumer.processing.bookkeeping import LockWait
from consumer.processing.decoding import decode
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.gateway import Gateway
from consumer.processing.lending.adapters.sqlalchemy_listeners import install_listeners
from consumer.processing.lending.databases import Databases
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.outcomes import Item
from outbox.errors import DatabaseUnavailable, HandlerMisuse
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application
from tests.support.bank import ADD_NOTE, delivery
from tests.support.waiting import eventually

IN_TRANSACTION = "FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in transaction%'"


class Engine:
    """An engine, and a handler that adds its payload as a note and then calls `then` with its Session."""

    def __init__(self, bank, driver):
        arguments = bank.engine(), Ledger("bank"), LockWait(2)
        self.barrier = Barrier(Gateway(*arguments[:2]).execute_barrier, LockWait(2), reporter=None)
        self.then = lambda session: None
        is_async = driver in (*ASYNC_DRIVERS, "own_async")
        if driver.startswith("own"):
            self.consumer = Consumer("bank", topics=["bank"])
        else:
            self.consumer = Application(bank, driver).consumer()

        def handle(envelope, session):
            session.execute(ADD_NOTE, {"body": envelope.payload})
            self.then(session)

        async def handle_async(envelope, session):
            await session.run_sync(lambda sync: handle(envelope, sync))

        self.consumer.on("note")(handle_async if is_async else handle)
        install_listeners(self.consumer)
        databases = Databases(self.consumer, arguments[0])
        bank.callback(databases.close)
        self.transactions = WorkerTransactions(
            databases.of, *arguments, CatalogCache(), owns_connection=databases.is_own
        )
        bank.callback(self.transactions.close)

    def unit(self, body):
        return [decode(delivery("note", body, key=None), self.consumer, ProcessingLimits())]

    def call(self, unit):
        """Begin the unit's transaction and call its handler."""
        assert self.transactions.begin(unit) is InsertResult.READY
        self.invocation = self.transactions.invocation(unit[0].handler)
        self.invocation.call([unit[0].event], lambda: None)

    def apply(self, unit, following=None, durable=False):
        self.call(unit)
        self.transactions.commit([], durable=durable, following=following)
        assert self.invocation.close(committed=True) == []

    def stored(self, *units):
        items = [Item(unit[0].delivery, unit[0].event) for unit in units]
        self.barrier.confirm(self.transactions, items, search_duplicates=True)
        return [item.ledger_outcome for item in items]


@pytest.fixture(params=["own", "own_async", *SYNC_DRIVERS, *ASYNC_DRIVERS])
def engine(request, bank):
    return Engine(bank, request.param)


def open_transactions(bank):
    return bank.column(f"SELECT count(*) {IN_TRANSACTION}")[0]


@pytest.mark.parametrize("durable", [False, True])
def test_effect_and_ledger_row_appear_together_at_the_commit(engine, bank, durable):
    engine.then = lambda session: session.commit()
    engine.call(unit := engine.unit("a"))
    assert (bank.notes, bank.rows("TABLE processed_messages")) == ([], [])
    engine.transactions.commit([], durable=durable, following=None)
    assert (bank.notes, len(bank.rows("TABLE processed_messages"))) == (["a"], 1)
    assert not engine.invocation.escaped
    assert engine.transactions.begin(unit) is InsertResult.DUPLICATE


@pytest.mark.parametrize("end", ["rollback", "close", "disconnect"])
def test_ending_without_a_commit_leaves_nothing_and_the_unit_can_run_again(engine, bank, end):
    engine.call(unit := engine.unit("a"))
    getattr(engine.transactions, end)()
    assert engine.invocation.close(committed=False) == []
    eventually(lambda: not open_transactions(bank))
    assert (bank.notes, engine.stored(unit)) == ([], [None])
    engine.apply(unit)
    assert (bank.notes, engine.stored(unit)) == (["a"], ["applied"])


def test_commit_begins_the_following_transaction(engine, bank):
    first, second = engine.unit("a"), engine.unit("b")
    engine.apply(first, following=second)
    assert engine.transactions.is_chained
    engine.apply(second)
    assert not engine.transactions.is_chained
    assert (bank.notes, open_transactions(bank)) == (["a", "b"], 0)


def test_following_unit_gets_no_ledger_row_if_another_runs_instead(engine, bank):
    first, skipped, last = map(engine.unit, "abc")
    engine.apply(first, following=skipped)
    engine.apply(last)
    assert engine.stored(first, skipped, last) == ["applied", None, "applied"]


def test_barrier_reports_only_committed_events(engine, bank):
    first, begun = engine.unit("a"), engine.unit("b")
    engine.apply(first, following=begun)
    assert engine.stored(first, begun) == ["applied", None]
    assert engine.transactions.is_connected  # or the runner would repeat the barrier
    assert open_transactions(bank) == 0


def test_failed_journal_statement_fails_the_commit_with_a_psycopg_error(engine, bank):
    engine.call(unit := engine.unit("a"))
    with pytest.raises(psycopg.errors.DivisionByZero):
        engine.transactions.commit([("SELECT 1 / 0", ())], durable=True, following=None)
    assert engine.transactions.is_connected
    assert (engine.stored(unit), bank.notes) == ([None], [])


def test_lost_connection_is_reported_and_replaced(engine, bank):
    engine.call(unit := engine.unit("a"))
    assert bank.column(f"SELECT pg_terminate_backend(pid, 30000) {IN_TRANSACTION}") == [True]
    with pytest.raises(psycopg.OperationalError):
        engine.transactions.commit([], durable=True, following=None)
    assert not engine.transactions.is_connected
    engine.transactions.rollback()
    engine.transactions.disconnect()
    engine.apply(unit)
    assert bank.notes == ["a"]


def test_handler_cannot_commit_in_sql(engine, bank):
    engine.then = lambda session: session.execute(text("COMMIT"))
    with pytest.raises(HandlerMisuse):
        engine.call(unit := engine.unit("a"))
    assert (engine.stored(unit), bank.notes) == ([None], [])


@pytest.mark.parametrize("committed", [True, False])
def test_after_commit_hook_runs_at_close_and_only_after_a_commit(engine, bank, committed):
    seen = []
    engine.then = lambda session: event.listen(session, "after_commit", lambda _: seen.append(bank.notes))
    engine.call(engine.unit("a"))
    assert engine.invocation.has_after_commit_hooks
    engine.transactions.commit([], durable=True, following=None) if committed else engine.transactions.rollback()
    assert seen == []
    with engine.transactions.after_transaction():
        assert engine.invocation.close(committed=committed) == []
    assert seen == ([["a"]] if committed else [])


def test_abort_rolls_back_and_refuses_another_transaction(engine, bank):
    engine.call(unit := engine.unit("a"))
    engine.transactions.abort()
    with pytest.raises(psycopg.Error):
        engine.transactions.commit([], durable=True, following=None)
    eventually(lambda: not open_transactions(bank))
    with pytest.raises(DatabaseUnavailable):
        engine.transactions.begin(unit)
    assert bank.notes == []


@pytest.mark.long
def test_checks_are_quiet_until_the_ledger_refuses_writes(engine, bank):
    engine.transactions.check_same_server()
    engine.transactions.check_writable()
    bank.connection.execute("ALTER TABLE processed_messages RENAME TO elsewhere")
    with pytest.raises(DatabaseUnavailable):
        engine.transactions.check_writable()
