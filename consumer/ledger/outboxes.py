"""SQL for ``consumer_outboxes``: the outboxes that a consumer has found for each topic.

Invariant: rows are never deleted, so an outbox that returns after its retirement is not mistaken for a new one.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import datetime

from consumer.ledger.statements import Connection, ConsumerQueries
from outbox.transport.naming import qualified, streams_of


@dataclass(frozen=True, slots=True)
class KnownOutbox:
    """An outbox of one topic. The unnamed outbox has an empty name.

    Attributes:
        joined: It appeared after the consumer had begun to read the topic, so none of its events may be skipped.
    """

    topic: str
    name: str
    lanes: int
    retired: bool = False
    joined: bool = False

    @property
    def streams(self) -> list[str]:
        """The qualified names of its lanes."""
        return [qualified(stream, self.name) for stream in streams_of(self.topic, self.lanes)]


class KnownOutboxes(ConsumerQueries):
    """The outboxes of one consumer. All statements use primary keys."""

    def all(self, connection: Connection) -> list[KnownOutbox]:
        statement = """
            SELECT topic, outbox, lanes, retired, joined FROM {consumer_outboxes} WHERE consumer = %s ORDER BY 1, 2
        """
        return [KnownOutbox(*row) for row in self._run(connection, statement, (self.consumer,))]

    def streams_read(self, connection: Connection) -> list[str]:
        """Return the streams of which the consumer has finished a batch. A worker stores them before their outbox."""
        statement = "SELECT stream FROM {consumer_positions} WHERE consumer = %s AND position IS NOT NULL"
        return [stream for (stream,) in self._run(connection, statement, (self.consumer,))]

    def topics_read_since(self, connection: Connection, since: datetime) -> list[str]:
        """Return the topics that a worker has read since a time, including those that the consumer has left."""
        statement = "SELECT topic FROM {consumer_retention} WHERE consumer = %s AND seen_at >= %s"
        return [topic for (topic,) in self._run(connection, statement, (self.consumer, since))]

    def save(self, connection: Connection, outbox: KnownOutbox) -> None:
        statement = """
            INSERT INTO {consumer_outboxes} (consumer, topic, outbox, lanes, retired, joined)
            VALUES (%(consumer)s, %(topic)s, %(name)s, %(lanes)s, %(retired)s, %(joined)s)
            ON CONFLICT (consumer, topic, outbox) DO UPDATE SET lanes = excluded.lanes, retired = excluded.retired
        """
        self._transact(connection, statement, **asdict(outbox))
