"""Scenarios that run inside a Django project with an add-on. Each returns what a user of the site would observe."""

import contextlib
import itertools
import json
import sys
import threading
import time
import traceback
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.redis import RedisCache
from django.db import DatabaseError, connection, transaction
from django.test import TestCase
from shop.models import Wallet, audit_trail, audited

from consumer import Consumer, separate_transaction
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal, eager
from outbox import Event
from outbox.errors import DatabaseUnavailable
from tests.support.bank import Bank, delivery

bank = Bank(settings.BANK_URL)
engine = bank.engine()
views = ThreadPoolExecutor(1)


def balance(pk):
    return Wallet.objects.get(pk=pk).cents


def view(pk):
    return views.submit(balance, pk).result()


def deposit(pk):
    with audited():
        wallet = Wallet.objects.get(pk=pk)
        wallet.cents += 10
        wallet.save()
    return balance(pk)


def new_wallet():
    pk = Wallet.objects.create(cents=0).pk
    view(pk)
    return pk


def observe(pk):
    [(stored,)] = bank.connection.execute("SELECT cents FROM shop_wallet WHERE id = %s", [pk])
    return {"stored": stored, "viewed": view(pk), "audit": audit_trail(pk)}


def new_consumer(functions, *, is_async=False, is_batch=False, around=None, **options):
    consumer = Consumer("bank", topics=["bank"], database="default")
    remaining = iter(functions)

    def handle(event):
        next(remaining)()

    async def handle_async(event):
        await sync_to_async(handle)(event)

    register = consumer.on_batch if is_batch else consumer.on
    register("e", **options)(handle_async if is_async else handle)
    if around:
        consumer.around(around)
    return consumer


def in_worker(*functions, **options):
    """Handle one event with each function, in one fetch."""
    with contextlib.closing(Processor(new_consumer(functions, **options), engine)) as processor:
        return processor.process([delivery("e") for _ in functions])


def in_batches(*functions):
    for function in functions:
        in_worker(function, is_batch=True)


def directly(*functions):
    for function in functions:
        with contextlib.suppress(ZeroDivisionError), transaction.atomic():
            function()


FORMS = {
    "direct": directly,
    "sync": in_worker,
    "async": lambda *functions: in_worker(*functions, is_async=True),
    "batch": in_batches,
    "timeout": lambda *functions: in_worker(*functions, timeout_seconds=600),
}


def failed_attempt(form):
    pk = new_wallet()
    FORMS[form](lambda: deposit(pk) / 0, lambda: deposit(pk))
    return observe(pk)


def concurrent_reader(form):
    pk = new_wallet()
    seen = []

    def work():
        deposit(pk)
        seen.append(view(pk))

    FORMS[form](work, work)
    return observe(pk) | {"seen": seen}


def commit_hook(form):
    pk = new_wallet()
    seen = []

    def work():
        with transaction.atomic(durable=True):
            deposit(pk)
            transaction.on_commit(lambda: seen.append(view(pk)))

    FORMS[form](work)
    return seen


def separate_write(form):
    undone = new_wallet()
    kept = new_wallet()

    def work():
        with transaction.atomic():
            with separate_transaction():
                deposit(kept)
            deposit(undone) / 0

    FORMS[form](work)
    return [view(undone), view(kept)]


def values_during_invalidation():
    """Read after each write to the shared cache, while a failed attempt keeps its invalidations."""
    pk = new_wallet()
    set_many = RedisCache.set_many
    seen = set()

    def set_and_view(*arguments):
        set_many(*arguments)
        if threading.current_thread() is threading.main_thread():
            seen.add(view(pk))

    def work():
        with separate_transaction():
            new_wallet()
        deposit(pk) / 0

    with patch.object(RedisCache, "set_many", set_and_view):
        in_worker(work)
    return sorted(seen)


def tenant_of_wrapper():
    pk = new_wallet()

    def around(*_):
        connection.tenant = "a"
        yield
        del connection.tenant

    balance_of_tenant = contextlib.contextmanager(around)()(balance)
    before = balance_of_tenant(pk)
    in_worker(lambda: deposit(pk), around=around)
    return [before, balance_of_tenant(pk)]


def separate_read(form):
    pk = new_wallet()
    seen = []

    def work():
        Wallet(pk=pk, cents=10).save()
        with separate_transaction():
            seen.append(balance(pk))
        seen.append(deposit(pk))

    FORMS[form](work)
    return [*seen, view(pk)]


def commit_in_doubt(is_committed):
    pk = new_wallet()
    commit = WorkerTransactions.commit
    calls = itertools.count()
    seen = []

    def lose_connection(self, journal, **options):
        if next(calls):
            return commit(self, journal, **options)
        if is_committed:
            commit(self, journal, **options)
        self.disconnect()
        raise psycopg.OperationalError("the connection was lost")

    def work():
        seen.append(deposit(pk))

    event = delivery("e")
    processor = Processor(new_consumer([work, work]), engine)
    with contextlib.closing(processor), patch.object(WorkerTransactions, "commit", lose_connection):
        with contextlib.suppress(DatabaseUnavailable):
            processor.process([event])
        processor.process([event])
        bank.retry(processor)
    return observe(pk) | {"seen": seen}


def lost_connection():
    pk = new_wallet()

    def terminate():
        deposit(pk)
        connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

    calls = iter([terminate, lambda: deposit(pk)])
    with contextlib.closing(Processor(new_consumer(calls), engine)) as processor:
        assert processor.process([delivery("e")]) == ["applied"]
    return observe(pk)


def commits_wait_for_disk():
    pk = new_wallet()
    commit = WorkerTransactions.commit
    with (
        patch("consumer.processing.durability._FLUSH_SECONDS", 600),
        patch.object(WorkerTransactions, "commit", autospec=True, side_effect=commit) as spy,
    ):
        assert in_worker(lambda: deposit(pk), lambda: deposit(pk)) == ["applied"] * 2
    return [call.kwargs["durable"] for call in spy.call_args_list]


def after_fault(fault):
    pk = new_wallet()

    def timeout():
        with transaction.atomic():
            deposit(pk)
            while True:
                time.sleep(0.01)

    def open_block():
        transaction.atomic().__enter__()

    def abort():
        deposit(pk)
        with contextlib.suppress(DatabaseError):
            connection.cursor().execute("SELECT 1 / 0")

    def failed_entry():
        with transaction.atomic():
            abort()
            transaction.atomic().__enter__()

    def retried_conflict():
        for _ in range(20):
            with contextlib.suppress(Exception), transaction.atomic(), transaction.atomic():
                connection.cursor().execute("DO $$ BEGIN RAISE serialization_failure; END $$")
        raise RuntimeError("the wallet has changed")

    faults = {
        "retried conflict": retried_conflict,
        "open block": open_block,
        "failed entry": failed_entry,
        "failed exit": transaction.atomic(abort),
    }
    if fault == "timeout":
        in_worker(timeout, timeout_seconds=0.2)
    else:
        in_worker(faults[fault])
    view(pk)
    in_worker(lambda: deposit(pk))
    return observe(pk)


def wrapper_and_async_handler():
    pk = new_wallet()

    def around(event, session):
        deposit(pk)
        yield
        deposit(pk)

    in_worker(lambda: deposit(pk), is_async=True, around=around)
    return observe(pk)


def rehearsal_in_test_case(is_async):
    pk = new_wallet()
    tasks = Consumer("tasks", queues=["default"], database="default")

    @tasks.task
    def bonus() -> None:
        deposit(pk)

    @transaction.atomic
    def work():
        deposit(pk)
        bonus.delay()

    consumer = new_consumer([lambda: deposit(pk) / 0, work], is_async=is_async)
    seen = []

    class Case(TestCase):
        def test(self):
            with eager():
                seen.append(balance(pk))
                Rehearsal(consumer).deliver(Event(topic="bank", type="e", payload={}), strict=False)
                seen.append(balance(pk))

    result = unittest.TestSuite([Case("test")]).run(unittest.TestResult())
    assert result.wasSuccessful(), result.errors
    return [*seen, view(pk)]


def main():
    """Answer each line of the standard input, a scenario's name and arguments, with a line of JSON."""
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        bank.connection.execute("DELETE FROM message_failures")
        try:
            with contextlib.redirect_stdout(sys.stderr):
                answer = globals()[name](*arguments)
        except Exception:
            answer = traceback.format_exc()
        print(json.dumps(answer), flush=True)
