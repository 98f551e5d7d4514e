"""The catalog's transactions, at a constant rate."""

import itertools
import random
import threading
import time
from datetime import timedelta

from sqlalchemy import text

from outbox import Event, record
from tests.faults.soak.endurance.services import refresh_index, send_receipt, send_to_nobody

PRODUCTS = 200
#: These have negative IDs, and never change.
CONSTANT_PRODUCTS = 10
_ACCOUNTS = 20
_PER_SECOND = 8
#: Rejected work succeeds if it is requeued after this time.
REJECTED_SECONDS = 5


class Traffic:
    """Products and orders always get new keys, so that state per key must expire too.

    Attributes:
        pause: No transaction runs while another thread holds this lock.
    """

    def __init__(self, engine, seed):
        self.pause = threading.Lock()
        self._engine = engine
        self._rng = random.Random(seed)
        self._numbers = itertools.count(PRODUCTS)
        self._versions = dict.fromkeys(range(_ACCOUNTS), 0)

    def run(self, stopped):
        weights = {
            self._change_product: 20,
            self._replace_product: 10,
            self._change_many_products: 0.5,
            self._place_order: 25,
            self._credit_account: 20,
            self._enqueue_receipt: 20,
            self._enqueue_unique: 4,
            send_to_nobody.enqueue: 0.5,
        }
        # The schedule is absolute, so that neither the pauses nor the machine's load change the rate.
        due_at = time.monotonic()
        while not stopped.wait(max(0, due_at - time.monotonic())):
            due_at += self._rng.expovariate(_PER_SECOND)
            [transaction] = self._rng.choices(list(weights), list(weights.values()))
            with self.pause, self._engine.begin() as connection:
                transaction(connection)

    def _work(self, connection, *kinds, may_be_rejected=True):
        """Describe the next piece of work, and record the effects that it must have."""
        number = next(self._numbers)
        for kind in kinds:
            connection.execute(text("INSERT INTO expected VALUES (:kind, :number)"), {"kind": kind, "number": number})
        is_rejected = may_be_rejected and self._rng.random() < 0.005
        [failures] = self._rng.choices((0, 1, 2), (97, 2, 1))
        now = time.time()
        return {
            "number": number,
            "at": now,
            "failures": failures,
            "rejected_until": now + REJECTED_SECONDS if is_rejected else 0,
        }

    def _change_product(self, connection, rows=1):
        statement = """
            UPDATE products SET cents = floor(random() * 10000)
            WHERE id IN (SELECT id FROM products WHERE id >= 0 ORDER BY random() LIMIT :rows)
        """
        connection.execute(text(statement), {"rows": rows})

    def _change_many_products(self, connection):
        self._change_product(connection, rows=50)

    def _replace_product(self, connection):
        connection.execute(text("DELETE FROM products WHERE id = (SELECT min(id) FROM products WHERE id >= 0)"))
        connection.execute(text("INSERT INTO products VALUES (:id, 1)"), {"id": next(self._numbers)})

    def _place_order(self, connection):
        key = str(int(time.time() / 2))  # about four orders share a key
        work = self._work(connection, f"order {key}", "shipment")
        record(connection, Event(topic="orders", type="order.placed", key=key, payload=work))

    def _credit_account(self, connection):
        account = self._rng.randrange(_ACCOUNTS)
        self._versions[account] += 1
        version = self._versions[account]
        work = self._work(connection, f"credit {account}", may_be_rejected=False)
        event = Event(topic="accounts", type="account.credited", key=str(account), version=version, payload=work)
        record(connection, event)

    def _enqueue_receipt(self, connection):
        [delay] = self._rng.choices((None, timedelta(seconds=3)), (9, 1))
        work = self._work(connection, "receipt")
        send_receipt.using(run_at=delay).enqueue(connection, work)

    def _enqueue_unique(self, connection):
        key = int(time.time() / 10)
        refresh_index.using(unique=key).enqueue(connection, "unique")
