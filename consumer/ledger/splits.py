"""SQL for the handlers in ``consumer_retention``, which show the types that have moved to a consumer's clone.

They are stored as ASCII text, because the database's encoding may lack a character of a name.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from consumer.ledger.statements import Connection, ConsumerQueries

#: The name of each type's function in one topic, or None if the type is ignored.
HandlerNames = Mapping[str, str | None]


@dataclass(frozen=True, slots=True)
class Split:
    """The handlers of a consumer and of one of its clones, in one topic.

    Attributes:
        before: The consumer's, when it was cloned.
        remaining: Those of its worker that started last.
        of_clone: Those of the clone's worker that started last, or else `before`.
        has_clone_started: Whether a worker of the clone has stored its handlers.
    """

    clone: str
    topic: str
    before: HandlerNames
    remaining: HandlerNames
    of_clone: HandlerNames
    has_clone_started: bool


class Splits(ConsumerQueries):
    """The handlers of one consumer and of its clones."""

    def all(self, connection: Connection) -> list[Split]:
        """Scans the table, which has a row for each consumer and topic."""
        statement = """
            SELECT clone.consumer, clone.topic, clone.handlers IS NOT NULL,
                clone.cloned_handlers, origin.handlers, coalesce(clone.handlers, clone.cloned_handlers)
            FROM {consumer_retention} AS clone
            LEFT JOIN {consumer_retention} AS origin
                ON origin.consumer = clone.cloned_from AND origin.topic = clone.topic
            WHERE clone.cloned_from = %s ORDER BY 1, 2
        """
        splits = []
        for clone, topic, has_clone_started, *texts in self._run(connection, statement, (self.consumer,)):
            before, remaining, of_clone = (json.loads(text or "{}") for text in texts)
            splits.append(Split(clone, topic, before, remaining, of_clone, has_clone_started))
        return splits

    def store_handlers(self, connection: Connection, handlers: Mapping[str, HandlerNames]) -> None:
        """Replace the consumer's handlers by topic, also in those that it has left. Locks its rows in topic order."""
        statement = """
            UPDATE {consumer_retention}
            SET handlers = coalesce((%(handlers)s::text[])[array_position(%(topics)s::text[], topic)], %(none)s)
            WHERE consumer = %(consumer)s AND topic = ANY (ARRAY(
                SELECT topic FROM {consumer_retention} WHERE consumer = %(consumer)s ORDER BY topic FOR UPDATE))
        """
        texts = [json.dumps(names) for names in handlers.values()]
        parameters = {"consumer": self.consumer, "topics": list(handlers), "handlers": texts, "none": json.dumps({})}
        self._run(connection, statement, parameters)
