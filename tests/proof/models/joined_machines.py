"""The consumer's machines with ``Consumer(database=…)`` and handlers that commit their own sessions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import ClassVar

from consumer import Consumer, Envelope, Order
from tests.proof.models.consumer_machine import EFFECT, GROUP, RETRY, STREAM, ConsumerMachine, effect
from tests.proof.models.key_order_machine import KeyOrderMachine
from tests.support.committing_service import CommittingService

#: The driver of each worker. A suspended async handler would also stop the other worker, which shares its event loop.
_DRIVERS = {"direct": "psycopg", "pooled": "psycopg2"}


class JoinedConsumerMachine(ConsumerMachine):
    """Each worker has its own pool. Handlers fail, freeze and die after their commit, which must leave no effect."""

    lost_commits: ClassVar[Counter[str]] = Counter()

    def __init__(self) -> None:
        self._services: dict[str, CommittingService] = {}
        super().__init__()

    def teardown(self) -> None:
        try:
            super().teardown()
        finally:
            for service in self._services.values():
                service.close()

    def _consumer(self, name: str, reach: Callable[[str], None], deployed: bool) -> Consumer:
        if name in self._services:  # of the killed worker that this one replaces
            self._services[name].close()
        pooled = name == "pooled"
        service = CommittingService(_DRIVERS[name], self.sandbox.url(pooled=pooled), pooled=pooled)
        self._services[name] = service
        created = Consumer(GROUP, topics=[STREAM], retry=RETRY, database=service.database)

        @created.on_batch("counted", order=Order.ANY)
        def counted(events: list[Envelope]) -> None:
            for event in events:
                service.execute(EFFECT, effect(event))
            self._end_handler(reach, *events)

        def change(event: Envelope) -> None:
            service.execute(EFFECT, effect(event))
            self._end_handler(reach, event)

        for type in ("paid", "moved", "step"):
            created.on(type, order=Order(self.orders[type]))(change)
        if deployed:
            created.on("new", order=Order(self.orders["new"]))(change)
        return created


class JoinedKeyOrderMachine(JoinedConsumerMachine, KeyOrderMachine):
    """`KeyOrderMachine` with the handlers of `JoinedConsumerMachine`."""
