"""SQL on ``consumer_gaps``: ranges of a stream that the consumer group will not deliver, and this database may lack.

Invariants:

* A stream has at most one pending gap per consumer. Reopening it changes `request`, so that a backfill of the earlier
  range cannot close it.
"""

from __future__ import annotations

from typing import Literal

from consumer.ledger.statements import Connection, ConsumerQueries

Cause = Literal["restored", "unverified", "late"]


class Gaps(ConsumerQueries):
    """The gaps of one consumer. Every statement uses consumer_gaps_pkey."""

    def open(self, connection: Connection, stream: str, after: str | None, cause: Cause) -> None:
        """Open a pending gap, or merge with the existing one and restart its backfill.

        The earlier start wins, and so does the cause that comes first in: restored, late, unverified.

        Args:
            after: ``acked/basis`` (see `GroupState`) of the batch through which this database is complete, or None.
        """
        statement = """
            INSERT INTO {consumer_gaps} AS g (consumer, stream, state, cause, after) VALUES (%s, %s, 'pending', %s, %s)
            ON CONFLICT (consumer, stream, state) DO UPDATE
            SET after = CASE WHEN g.after IS NULL OR excluded.after IS NULL THEN NULL
                             WHEN split_part(excluded.after, '/', 1)::numeric < split_part(g.after, '/', 1)::numeric
                             THEN excluded.after ELSE g.after END,
                cause = CASE WHEN g.cause = 'restored' OR excluded.cause = 'unverified' THEN g.cause
                             ELSE excluded.cause END,
                request = excluded.request, events = NULL
        """
        self._run(connection, statement, (self.consumer, stream, cause, after))
