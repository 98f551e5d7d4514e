"""SQL for the feeds in ``consumer_outboxes``: which outbox may publish a topic under each name.

Invariants:

* A worker stores identities only in a row that has none. Only an operator replaces them.
* Each write is one transaction and one round trip. Connections use autocommit.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from consumer.ledger.outboxes import KnownOutbox
from consumer.ledger.statements import Connection, ConsumerQueries, execute, qualify
from outbox.postgres.schema import is_readable
from outbox.transport.reports import CURRENT_REPORT_SECONDS


@dataclass(frozen=True, slots=True)
class Feed:
    """The streams of one topic and outbox name, and who may publish to them.

    Attributes:
        identities: The `EpochQueries.identity` of each outbox. Lanes have several owners while a recreated database
            has taken over only some of them. Empty if none is known.
    """

    outbox: KnownOutbox
    identities: frozenset[str] = frozenset()


class Feeds(ConsumerQueries):
    """The feeds of one consumer. All statements use the primary key."""

    def all(self, connection: Connection) -> list[Feed]:
        statement = """
            SELECT topic, outbox, lanes, retired, identities FROM {consumer_outboxes} WHERE consumer = %s ORDER BY 1, 2
        """
        rows = self._run(connection, statement, (self.consumer,))
        return [Feed(KnownOutbox(*outbox), frozenset(identities or ())) for *outbox, identities in rows]

    def learn(self, connection: Connection, feed: Feed) -> None:
        """Store a feed's identities, unless it has some."""
        statement = """
            INSERT INTO {consumer_outboxes} AS stored (consumer, topic, outbox, lanes, identities)
            VALUES (%(consumer)s, %(topic)s, %(name)s, %(lanes)s, %(identities)s::text[])
            ON CONFLICT (consumer, topic, outbox) DO UPDATE SET identities = excluded.identities
            WHERE stored.identities IS NULL
        """
        self._write(connection, statement, feed)

    def accept(self, connection: Connection, feed: Feed) -> None:
        """Replace a feed's identities, and end its refusal."""
        statement = """
            UPDATE {consumer_outboxes} SET identities = %(identities)s::text[], refused_at = NULL
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND outbox = %(name)s
        """
        self._write(connection, statement, feed)

    def refuse(self, connection: Connection, feed: Feed) -> None:
        """Record that a worker refuses the owner of a feed's streams now."""
        statement = """
            UPDATE {consumer_outboxes} SET refused_at = now()
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND outbox = %(name)s
        """
        self._write(connection, statement, feed)

    def clear_refusals(self, connection: Connection) -> None:
        """Delete the records of `refuse`. A worker that is still refusing writes its own again."""
        statement = """
            UPDATE {consumer_outboxes} SET refused_at = NULL WHERE consumer = %(consumer)s AND refused_at IS NOT NULL
        """
        self._transact(connection, statement)

    def _write(self, connection: Connection, statement: str, feed: Feed) -> None:
        outbox = feed.outbox
        identities = sorted(feed.identities)
        self._transact(
            connection, statement, topic=outbox.topic, name=outbox.name, lanes=outbox.lanes, identities=identities
        )


def refused_topics(connection: Connection, schema: str) -> dict[str, list[str]]:
    """Return, by consumer, the topics whose outbox a running worker refuses. Scans the table, if it is readable."""
    if not is_readable(connection, schema, "consumer_outboxes"):
        return {}
    # The status also reads a schema that has not been migrated yet, and so lacks the column.
    statement = """
        SELECT consumer, array_agg(DISTINCT topic) FROM {consumer_outboxes} stored
        WHERE (to_jsonb(stored) ->> 'refused_at')::timestamptz > now() - make_interval(secs => %s) GROUP BY consumer
    """
    return dict(execute(connection, qualify(schema, statement), (CURRENT_REPORT_SECONDS,)).fetchall())


def topics_of(feeds: Collection[Feed]) -> list[str]:
    """Return the topics of feeds, sorted and without duplicates."""
    return sorted({feed.outbox.topic for feed in feeds})
