"""A consumer that copies products, with the means to deliver events in any order."""

import itertools
import time
import uuid

from consumer import Consumer, Order
from consumer.ledger import Operations, Selection
from consumer.ledger.operator.inspection import summarize_reuse
from consumer.operations.dead_letters import choose, requeue
from consumer.processing.processor import Processor
from outbox.envelope import uuid7
from outbox.transport import Delivery
from tests.support.wallet import SOON, TOPIC, entry

SHARED = {"order": Order.LATEST, "across_types": True}
PER_TYPE = {"order": Order.LATEST, "across_types": False}
NEXT = {"order": Order.NEXT}

_sequence = itertools.count()


def change(version, type="updated", *, key="lamp", clock_error=0.0, **fields):
    """Record and publish an event now, on a producer whose clock is ahead by `clock_error` seconds."""
    fields.setdefault("payload", {"change": next(_sequence)})
    fields.setdefault("id", uuid.UUID(int=uuid7().int + (round(clock_error * 1000) << 80)))
    return Delivery(TOPIC, _stream_id(), entry(type, subject=key, version=version, **fields))


def republished(delivery):
    return Delivery(TOPIC, _stream_id(), delivery.fields)


def _stream_id():
    return f"{time.time_ns() // 1_000_000}-{next(_sequence)}"


class Catalog:
    """Records the events that its handlers receive. Those in `failing` raise an error."""

    def __init__(self, database, engine):
        self.database = database
        self.engine = engine
        self.applied = []
        self.failing = set()

    def deploy(self, options, *, types=("updated", "deleted"), batch=False):
        self.consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)
        for type in types:
            if batch:
                self.consumer.on_batch(type, **options)(self.handle_batch)
            else:
                self.consumer.on(type, **options)(self.handle)
        self.processor = Processor(self.consumer, self.engine)

    def handle(self, event):
        self.handle_batch([event])

    def handle_batch(self, events):
        if any(event.id in self.failing for event in events):
            raise ConnectionError("a temporary failure")
        self.applied += [event.version for event in events]

    def deliver(self, *deliveries):
        """Process each delivery in a fetch of its own."""
        return [self.processor.process([delivery])[0] for delivery in deliveries]

    def fail_once(self, delivery):
        self.failing = {delivery.event().id}
        assert self.deliver(delivery) == ["retry"]
        self.failing = set()
        self.sql("UPDATE message_failures SET next_attempt_at = now() WHERE reason = 'failed'")

    def run_due(self):
        """Process the due events one at a time, the longest due first."""
        outcomes = []
        while leased := self.processor.gateway.lease(60, 1)[0]:
            outcomes += self.processor.process(leased)
        return outcomes

    def time_out(self, *versions):
        statement = "UPDATE message_failures SET give_up_at = now(), next_attempt_at = now() WHERE version = ANY (%s)"
        self.sql(statement, [list(versions)])

    def requeue(self, **options):
        connection = self.database.connection
        operations = Operations("ledger")
        chosen = choose(connection, operations, Selection(), by_version=True)
        *_, progress = requeue(connection, operations, chosen, **options)
        return progress

    def sql(self, statement, parameters=None):
        self.database.connection.execute(statement, parameters)

    @property
    def reported_keys(self):
        return [key for each in summarize_reuse(self.database.connection, "public", "ledger") for key in each.keys]
