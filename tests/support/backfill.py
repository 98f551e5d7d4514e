"""A relay and workers that run in the test's thread, for backfill tests."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from consumer import Consumer, Order
from consumer.ledger import Ledger
from consumer.ledger.gaps import Cause, Gap, list_gaps
from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.relay import Relay
from outbox.transport import Router
from tests.support.relay_harness import TOPIC, RelayHarness, note
from tests.support.waiting import eventually


def handlers(name: str = "ledger", **options: Any) -> Consumer:
    consumer = Consumer(name, **(options if "queues" in options else {"topics": [TOPIC], **options}))
    register = consumer.job if consumer.has_queues else partial(consumer.on, order=Order.ANY)
    register("credited")(note)
    consumer.ignore("noise")
    return consumer


class BackfillHarness(RelayHarness):
    """Runs every relay and worker in `running` in turn."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.make_tables()
        self.running: list[Relay | Worker] = []
        self.router = Router.from_url(self.redis_url, prefix=self.prefix)
        self._stack.callback(self.router.close)

    def start_relay(self, **options: Any) -> Relay:
        defaults = {"check_seconds": 0.01, "trim_seconds": 0.01, "stream_keep_seconds": 0, "batch_rows": 4}
        self.running.append(relay := self.relay(**(defaults | options)))
        return relay

    def start_worker(
        self, consumer: Consumer, *, observer: Any = None, transport: Any = None, **options: Any
    ) -> Worker:
        given = {"database_url": self.database_url, "redis_url": self.redis_url, "key_prefix": self.prefix}
        settings = ConsumerSettings(**(given | {"block_seconds": 0.01} | options))
        self.running.append(worker := Worker(consumer, settings, observer=observer, transport=transport))
        self._stack.callback(worker.close)
        return worker

    def stop(self, process: Relay | Worker) -> None:
        self.running.remove(process)
        process.close()

    def run_until(self, condition: Callable[[], object]) -> None:
        def step() -> object:
            for process in self.running:
                process.run_once()
            return condition()

        eventually(step, 60)

    def deliver(self, number: int, consumer: Consumer | None = None, **fields: Any) -> list[str]:
        """Record events, and run a worker until the outbox has stored its progress and the streams are trimmed."""
        lanes = fields.pop("lanes", {})
        worker = self.start_worker(consumer or handlers(), lanes=lanes)
        worker.run_once()
        ids = [self.write(1, **({"key": f"k{n % 5}"} | fields))[0] for n in range(number)]
        self.run_until(lambda: self.one(_SETTLED) and not self.gaps() and not self._entries())
        self.stop(worker)
        return ids

    def _entries(self) -> int:
        streams = self.db.execute("SELECT DISTINCT stream FROM public.outbox_stream")
        return sum(self.router.inspect(stream).length for (stream,) in streams)

    def position(self, stream: str = TOPIC) -> str:
        (group,) = self.router.inspect(stream).groups
        return f"{group.acked}/{group.basis}"

    def lose(self, ids: list[str]) -> None:
        """Undo the events' transactions, as a restore would."""
        self.db.execute("DELETE FROM public.effects WHERE event_id = ANY (%s::uuid[])", (ids,))
        self.db.execute("DELETE FROM public.processed_messages WHERE event_id = ANY (%s::uuid[])", (ids,))

    def open_gap(self, after: str | None, cause: Cause, stream: str = TOPIC) -> None:
        Ledger("ledger").gaps.open(self.db, stream, after, cause)

    def gaps(self) -> list[Gap]:
        return list_gaps(self.db, "public")

    def conditions(self) -> list[str]:
        return [found.condition for gap in self.gaps() if (found := summarize_gap(gap))]

    def applied(self) -> list[str]:
        """Return the event ID of each effect, in order."""
        return [row[0] for row in self.db.execute("SELECT event_id::text FROM public.effects ORDER BY number")]


_SETTLED = """
    SELECT (SELECT max(last) FROM public.outbox_batch) = (SELECT max(position) FROM public.outbox) AND NOT EXISTS (
        SELECT FROM public.outbox_stream s
        WHERE seq > coalesce((SELECT min(acked) FROM public.outbox_group g WHERE g.stream = s.stream), 0))
"""
