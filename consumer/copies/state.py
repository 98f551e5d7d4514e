"""SQL for ``consumer_copies``, whose invariants are in ``migrations/consumer/schema.sql``.

A transaction changes this table last, after the versions and the copy, so that it cannot deadlock with another.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from consumer.copies.catalog import describing, parse_layout
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.statements import bound_json, identifier, literal, query
from consumer.ledger.statements import Connection, ConsumerQueries, execute
from outbox.transport.copies import Cause, Comparison, CopySummary, Differences, Progress
from outbox.transport.redis.outboxes import Recording

#: The time after a runner's last write at which another process may take its resync over.
CLAIM_SECONDS: Final = 15.0
#: Versions are retained for longer than this. An older resync starts again, because it would take a row whose version
#: has expired for an extra one.
_IS_RECENT: Final = "begun_at > clock_timestamp() - interval '1 day'"


class Fit(msgspec.Struct, frozen=True):
    """How a copy fits its source, as a worker or the command last found. See `CopySummary`."""

    table: str
    type: str
    source: Recording | None = None
    fields: list[str] = []
    absent: list[str] = []
    mismatch: str | None = None


class Resync(msgspec.Struct, frozen=True):
    """A resync's purpose and position.

    Attributes:
        runner: Identifies the one process that advances it.
        source: The description at its start.
        key: The `Layout.key_identity` under which it marks rows as listed.
        is_fill: The copy lacks rows or a column until it finishes.
        pure_table: The OID of the table, if a resync has ever left it without other rows than the source's.
        floor: Of its snapshot, or the lowest that it accepts. 0 until a relay has replied.
        position, total: See `Progress`.
        swept: The key up to which the copy was searched for extra rows, after the last entry.
        is_swept: That search has ended, and with it the resync.
        error: Why the first rejected row could not be stored.
        outboxes: See `Comparison`.
    """

    runner: uuid.UUID
    cause: Cause
    source: Recording
    key: str
    is_fill: bool = False
    may_delete: bool = False
    pure_table: int | None = None
    floor: int = 0
    position: int = 0
    total: int | None = None
    swept: str | None = None
    is_swept: bool = False
    differences: Differences = Differences()
    error: str | None = None
    outboxes: list[str] = []
    delay: str | None = None
    is_stalled: bool = False


class State(msgspec.Struct, frozen=True):
    """A row of the table.

    Attributes:
        is_claimed: The runner of `resync` has written recently.
        is_recent: See `_IS_RECENT`.
        compared_at: In Unix seconds.
        compared_seconds, failing_seconds: The time since `compared_at` and ``failing_since``.
    """

    consumer: str
    topic: str
    outbox: str
    fit: Fit
    complete: frozenset[str] = frozenset()
    floor: int = 0
    resync: Resync | None = None
    is_claimed: bool = False
    is_recent: bool = False
    outcome: Resync | None = None
    compared_at: float = 0.0
    compared_seconds: float = 0.0
    failing_seconds: float = 0.0

    def summary(self) -> CopySummary:
        fit = self.fit
        resync = self.resync
        outcome = self.outcome
        last = None
        is_filled = False
        if outcome:
            is_filled = not (outcome.differences.rejected or (resync and resync.is_fill))
            last = Comparison(outcome.cause, self.compared_at, outcome.differences, outcome.outboxes, outcome.is_fill)
        progress = None
        if resync:
            progress = Progress(
                resync.cause, resync.position, resync.total, resync.delay, resync.is_stalled, resync.differences
            )
        return CopySummary(
            table=fit.table,
            topic=self.topic,
            type=fit.type,
            outbox=self.outbox or None,
            fields=fit.fields,
            absent=fit.absent,
            is_described=fit.source is not None,
            mismatch=fit.mismatch,
            is_filled=is_filled,
            last=last,
            progress=progress,
        )


class Marks(msgspec.Struct, frozen=True, array_like=True):
    """What a write needs from a `State`."""

    source: Recording | None = None
    floor: int = 0
    complete: frozenset[str] = frozenset()


def list_copies(connection: Connection, schema: str) -> list[State]:
    """Return the state of every consumer's copies."""
    [(states,)] = query(connection, f"SELECT {_states(schema, 'true')}")
    return msgspec.json.decode(states, type=list[State])


def _states(schema: str, condition: str) -> str:
    """Return a subquery for the JSON of a list of `State`."""
    return f"""(
        SELECT coalesce(json_agg(state ORDER BY consumer, topic, outbox), '[]')::text FROM (
            SELECT consumer, topic, outbox, fit, complete, floor, resync, outcome,
                (claimed_until > clock_timestamp()) IS TRUE AS is_claimed, ({_IS_RECENT}) IS TRUE AS is_recent,
                coalesce(date_part('epoch', compared_at), 0) AS compared_at,
                coalesce(date_part('epoch', clock_timestamp() - compared_at), 0) AS compared_seconds,
                coalesce(date_part('epoch', clock_timestamp() - failing_since), 0) AS failing_seconds
            FROM {identifier(schema, "consumer_copies")} WHERE {condition}) state)"""


class Survey(NamedTuple):
    """A consumer's states, and each copy's result of `describing`."""

    states: list[State]
    descriptions: Sequence[str | None]


class Copies(ConsumerQueries):
    """The copies of one consumer. All statements use the primary key."""

    @property
    def _table(self) -> str:
        return identifier(self.schema, "consumer_copies")

    def _where(self, topic: str, outbox: str | None = None) -> str:
        condition = f"consumer = {literal(self.consumer)} AND topic = {literal(topic)}"
        return condition if outbox is None else f"{condition} AND outbox = {literal(outbox)}"

    # --- on the consumer's own connection, in autocommit mode ---

    def survey(self, connection: Connection, tables: Sequence[tuple[KeptCopy, str]]) -> Survey:
        """Read the states and the tables, which are given with their `Layout.name`, in one statement."""
        subqueries = [describing(copy, name) for copy, name in tables]
        states = _states(self.schema, f"consumer = {literal(self.consumer)}")
        # The text repeats, so unlike the others this statement is worth preparing.
        [(found, *descriptions)] = execute(connection, f"SELECT {', '.join([states, *subqueries])}")
        return Survey(msgspec.json.decode(found, type=list[State]), descriptions)

    def store_fit(self, connection: Connection, topic: str, outbox: str, fit: Fit) -> None:
        statement = """
            INSERT INTO {consumer_copies} (consumer, topic, outbox, fit)
            VALUES (%(consumer)s, %(topic)s, %(outbox)s, %(fit)s)
            ON CONFLICT (consumer, topic, outbox) DO UPDATE SET fit = excluded.fit
        """
        self._transact(connection, statement, topic=topic, outbox=outbox, fit=_encode(fit))

    def delete(self, connection: Connection, topic: str, outbox: str) -> None:
        statement = """
            DELETE FROM {consumer_copies} WHERE (consumer, topic, outbox) = (%(consumer)s, %(topic)s, %(outbox)s)
        """
        self._transact(connection, statement, topic=topic, outbox=outbox)

    def claim(
        self,
        connection: Connection,
        state: State,
        resync: Resync,
        *,
        complete: Collection[str] | None = None,
        force: bool = False,
    ) -> bool:
        """Begin a resync or take one over. Unless forced, return False if another process has acted since `state`.

        Args:
            complete: The columns that a new resync fills.
        """
        statement = """
            UPDATE {consumer_copies}
            SET resync = %(resync)s, claimed_until = clock_timestamp() + make_interval(secs => %(seconds)s),
                begun_at = CASE WHEN %(floor)s = 0 THEN clock_timestamp() ELSE begun_at END,
                complete = coalesce(%(complete)s::text[], complete)
            WHERE (consumer, topic, outbox) = (%(consumer)s, %(topic)s, %(outbox)s) AND (%(force)s
                OR (resync ->> 'runner', outcome ->> 'runner') IS NOT DISTINCT FROM (%(runner)s::text, %(last)s::text)
                AND (claimed_until > clock_timestamp()) IS NOT TRUE)
            RETURNING true
        """
        claimed = self._transact(
            connection,
            statement,
            topic=state.topic,
            outbox=state.outbox,
            resync=_encode(resync),
            seconds=CLAIM_SECONDS,
            floor=resync.floor,
            complete=None if complete is None else sorted(complete),
            force=force,
            runner=state.resync and str(state.resync.runner),
            last=state.outcome and str(state.outcome.runner),
        )
        return bool(claimed)

    def release(self, connection: Connection, topic: str, outbox: str, runner: uuid.UUID) -> None:
        """Let another process take a resync over at once."""
        statement = """
            UPDATE {consumer_copies} SET claimed_until = NULL
            WHERE (consumer, topic, outbox) = (%(consumer)s, %(topic)s, %(outbox)s) AND resync ->> 'runner' = %(runner)s
        """
        self._transact(connection, statement, topic=topic, outbox=outbox, runner=str(runner))

    # --- in a transaction on the connection that writes to the copy ---

    def read_for_writing(self, connection: Connection, copy: KeptCopy) -> tuple[Layout, Mapping[str, Marks]]:
        """Read the layout, and the marks by outbox, in one statement. See `parse_layout`."""
        statement = f"""
            SELECT {describing(copy)},
                json_object_agg(outbox, json_build_array(fit -> 'source', floor, complete))::text
            FROM {self._table} WHERE {self._where(copy.topic)}
        """
        [(description, marks)] = query(connection, statement)
        by_outbox = msgspec.json.decode(marks or "{}", type=dict[str, Marks])
        return parse_layout(copy, description), defaultdict(Marks, by_outbox)

    def keep_complete(self, connection: Connection, topic: str, outbox: str, marks: Marks, written: set[str]) -> None:
        """Note that only the `written` columns are still complete. A worker fills the others once it can."""
        if not written.issuperset(marks.complete):
            kept = f"ARRAY(SELECT unnest(complete) INTERSECT SELECT json_array_elements_text({bound_json(written)}))"
            query(connection, f"UPDATE {self._table} SET complete = {kept} WHERE {self._where(topic, outbox)}")

    def advance(self, connection: Connection, topic: str, outbox: str, earlier: Resync, later: Resync) -> bool:
        """Store a resync's progress and renew its claim. Return False if it is no longer `earlier`, or is too old.

        Once every entry is applied, the snapshot supersedes the events below its floor.
        """
        assignments = f"""
            resync = {bound_json(later)},
            claimed_until = clock_timestamp() + make_interval(secs => {CLAIM_SECONDS}),
            floor = greatest(floor, {later.floor if later.position == later.total else 0})"""
        return self._replace(connection, topic, outbox, earlier, assignments)

    def finish(self, connection: Connection, topic: str, outbox: str, earlier: Resync, outcome: Resync) -> bool:
        """Like `advance`, for the last step."""
        failing_since = "coalesce(failing_since, clock_timestamp())" if outcome.differences.rejected else "NULL"
        assignments = f"""
            resync = NULL, claimed_until = NULL, outcome = {bound_json(outcome)}, compared_at = clock_timestamp(),
            failing_since = {failing_since}"""
        return self._replace(connection, topic, outbox, earlier, assignments)

    def _replace(self, connection: Connection, topic: str, outbox: str, earlier: Resync, assignments: str) -> bool:
        statement = f"""
            UPDATE {self._table} SET {assignments}
            WHERE {self._where(topic, outbox)} AND resync = {bound_json(earlier)}::jsonb AND {_IS_RECENT}
            RETURNING true
        """
        return bool(query(connection, statement))


def _encode(value: object) -> str:
    return msgspec.json.encode(value).decode()
