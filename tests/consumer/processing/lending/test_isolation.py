"""Events that are read together share no objects, settings or locks, and run in stream order."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from consumer import Consumer, Execute
from consumer.processing.processor import Processor
from tests.support.bank import ADD_NOTE, CREDIT, Wallet, delivery


def test_orm_sees_an_earlier_events_sql(bank):
    loaded = []  # keeps the objects in the weak identity map

    def credit(event, session):
        loaded.append(wallet := session.get(Wallet, 1, with_for_update=True))
        wallet.balance += 100

    def debit(event, session):
        session.execute(CREDIT, {"wallet": 1, "amount": -30})

    bank.run(credit, debit, credit)
    assert bank.column("SELECT balance FROM wallets WHERE id = 1") == [170]


@pytest.mark.core
def test_set_local_does_not_reach_the_next_event(bank):
    def for_tenant(event, session):
        session.execute(text("SET LOCAL search_path = tenant"))
        return Execute(ADD_NOTE, {"body": "tenant"})

    bank.run(for_tenant, lambda event, session: Execute(ADD_NOTE, {"body": "public"}))
    assert (bank.notes, bank.column("SELECT body FROM tenant.notes")) == (["public"], ["tenant"])


@pytest.mark.core
@pytest.mark.parametrize("returned", [False, True])
def test_backlog_holds_no_locks_of_earlier_events(bank, returned):
    unlocked = []

    def credit(event, session):
        unlocked.append(bank.column("SELECT balance FROM wallets ORDER BY id FOR UPDATE SKIP LOCKED"))
        return (Execute if returned else session.execute)(CREDIT, {"wallet": event.payload + 1, "amount": 1})

    bank.run(credit, credit, credit)
    assert unlocked == [[0, 0, 0], [1, 0, 0], [1, 1, 0]]


def test_workers_that_update_rows_in_opposite_order_do_not_deadlock(bank):
    consumer, both_locked, calls = Consumer("bank", topics=["bank"]), threading.Barrier(2), []

    @consumer.on("sold")
    def sell(event, session):
        calls.append(event.id)
        session.execute(CREDIT, {"wallet": event.payload, "amount": 1})
        if event.key == "first" and calls.count(event.id) == 1:
            both_locked.wait(30)

    def work(first, second):
        deliveries = [delivery("sold", first, "first"), delivery("sold", second, "second")]
        return Processor(consumer, bank.engine()).process(deliveries)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(work, (1, 2), (2, 1))) == [["applied"] * 2] * 2
    assert len(calls) == 4  # each deadlock adds a call


def test_batch_and_single_events_of_one_key_keep_their_order(bank):
    consumer, calls = Consumer("bank", topics=["bank"]), []
    consumer.on_batch("added")(lambda events, session: calls.append([event.payload for event in events]))
    consumer.on("emptied")(lambda event, session: calls.append(event.payload))
    kinds = ["added", "added", "emptied", "added"]
    Processor(consumer, bank.engine()).process([delivery(kind, n) for n, kind in enumerate(kinds)])
    assert calls == [[0, 1], 2, [3]]


def test_events_of_different_keys_run_in_stream_order(bank):
    consumer, calls = Consumer("bank", topics=["bank"]), []
    consumer.on("created")(lambda event, session: calls.append(event.key))
    keys = ["order-1", "invoice-1", "order-2", "invoice-2"]
    Processor(consumer, bank.engine()).process([delivery("created", key=key) for key in keys])
    assert calls == keys


def test_failure_lost_in_a_failover_is_recorded_again(bank):
    failovers = ["once"]

    def fail_over(event, connection):
        if failovers:  # the standby lacks everything that this group has committed
            failovers.clear()
            bank.connection.execute("SELECT pg_terminate_backend(%s, 10000)", [connection.info.backend_pid])
            bank.connection.execute("TRUNCATE processed_messages, message_failures")

    assert bank.run(lambda *_: 1 / 0, fail_over, raw=True) == ["retry", "applied"]
    assert bank.failures == [("ZeroDivisionError", 1)]
