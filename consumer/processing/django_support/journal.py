"""The interface of a consumer that keeps its own record of each job, as Django's task results require.

The record needs no second connection while a task's transaction is open::

    `JournaledConsumer.load`    once per fetch, before any transaction
    `Entry.start`               committed just before the task's transaction, on the same connection
    `Entry.end`                 in the transaction that stores the job's outcome
    `Entry.announce`            when that outcome is durable, and at the latest at the end of the fetch

A handler without a transaction executes `Entry.start` itself.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

from consumer.handlers import Consumer
from consumer.ledger.processed import Insert
from consumer.processing.outcomes import Item, Outcome


class JournaledConsumer(Consumer, ABC):
    """A consumer of queues whose jobs have a `consumer.processing.outcomes.Entry`."""

    @property
    def observes_dead_letters(self) -> bool:
        return True

    @abstractmethod
    def load(self, items: Sequence[Item]) -> None:
        """Give each item its ``entry``, and the ``handler`` that runs it, or none if this process cannot.

        Raises:
            DatabaseUnavailable: PostgreSQL failed.
        """


def has_receivers(item: Item) -> bool:
    return item.entry is not None and item.entry.has_receivers


def closing_statements(outcomes: Mapping[Item, Outcome]) -> list[Insert]:
    """Return the statements that record these outcomes, just before their COMMIT."""
    statements = []
    for item, outcome in outcomes.items():
        if item.entry:
            statements += item.entry.end(item, outcome)
    return statements
