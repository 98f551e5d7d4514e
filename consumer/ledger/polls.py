"""The statement with which a worker learns whether its other periodic statements can find anything."""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from dataclasses import dataclass

from consumer.ledger.statements import Connection, ConsumerQueries


@dataclass(frozen=True, slots=True)
class Findings:
    """What a consumer's tables contain.

    Attributes:
        may_be_paused: An operator has paused the consumer, or that was not checked.
        has_waiting: An event is scheduled for a retry, or is parked.
        due_seconds: The time until the first such event is due; negative if it is overdue, and None if none has a time.
        has_recent_dead_letters: A dead letter is within the window.
        has_gaps: A stream has a gap in any state.
        has_blocked_keys: An `Order.KEY` key has a backlog.
    """

    may_be_paused: bool = False
    has_waiting: bool = False
    due_seconds: float | None = None
    has_recent_dead_letters: bool = False
    has_gaps: bool = False
    has_blocked_keys: bool = False


class Polls(ConsumerQueries):
    """The poll of one consumer."""

    def find(self, connection: Connection, window_seconds: float, *, check_pause: bool = True) -> Findings:
        """Read one row of each table, using message_failures_due, dead_letters_time and primary keys. Locks no rows.

        The tables that can be large are read in index order. With EXISTS, the planner could choose a sequential scan.
        """
        may_be_paused = "true"
        if check_pause:
            may_be_paused = "EXISTS (SELECT FROM {consumer_pauses} WHERE consumer = %(consumer)s)"
        statement = f"""
            SELECT {may_be_paused},
                waiting.consumer IS NOT NULL,
                date_part('epoch', waiting.next_attempt_at - now()),
                (SELECT max(created_at) > now() - make_interval(secs => %(window)s)
                 FROM {{dead_letters}} WHERE consumer = {{opaque_consumer}}) IS TRUE,
                EXISTS (SELECT FROM {{consumer_gaps}} WHERE consumer = %(consumer)s),
                (SELECT true FROM {{consumer_key_backlog}} WHERE consumer = {{opaque_consumer}}
                 ORDER BY topic, key, position LIMIT 1) IS TRUE
            FROM (SELECT) AS one_row LEFT JOIN (
                SELECT consumer, next_attempt_at FROM {{message_failures}} WHERE consumer = {{opaque_consumer}}
                ORDER BY next_attempt_at LIMIT 1
            ) AS waiting ON true
        """
        [row] = self._run(connection, statement, {"consumer": self.consumer, "window": window_seconds}).fetchall()
        return Findings(*row)
