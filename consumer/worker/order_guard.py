"""Warn of handlers that would wait for versions which a recorded table never produces."""

from __future__ import annotations

from consumer.handlers import Consumer, Order
from consumer.worker.outboxes import OutboxTracker
from outbox.loggers import Logger

_log = Logger("consumer.worker")


class OrderGuard:
    """Checks each recorded table once, when a relay has described it."""

    def __init__(self, consumer: Consumer, outboxes: OutboxTracker) -> None:
        self._consumer = consumer
        self._outboxes = outboxes
        self._checked: set[tuple[str, str]] = set()

    def check(self) -> None:
        for topic, recordings in self._outboxes.recordings.items():
            for recording in recordings.values():
                if (topic, recording.type) not in self._checked:
                    self._checked.add((topic, recording.type))
                    self._warn(topic, recording.type)

    def _warn(self, topic: str, type: str) -> None:
        order = self._consumer.handler_table.order
        if types := [each for each in (f"{type}.saved", f"{type}.deleted") if order(topic, each) is Order.NEXT]:
            _log.warning(
                "consumer %s has Order.NEXT for %s, which a recorded table publishes to topic %s with versions that "
                "are not consecutive. Use keep_copy for a copy, or set order=Order.LATEST and across_types=True",
                self._consumer.name,
                " and ".join(map(repr, types)),
                topic,
                extra={"action": "handler_advice", "topic": topic},
            )
