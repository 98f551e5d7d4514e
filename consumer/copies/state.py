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

from consumer.copies.catalog import crash_mark, describing, parse_layout
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.phases import Phase, Resync
from consumer.copies.statements import bound_json, identifier, ledger_schemas, literal, query
from consumer.ledger.retention import AWAITS_RESYNC
from consumer.ledger.statements import Connection, ConsumerQueries, execute
from outbox.postgres.schema import is_readable
from outbox.transport.copies import Comparison, CopySummary, Progress
from outbox.transport.redis.outboxes import Recording
from outbox.transport.reports import LOST, LOST_APPLIED

#: The time after a runner's last write at which another process may take its resync over.
CLAIM_SECONDS: Final = 15.0
#: Versions are retained for longer than this. An older resync starts again, because it would take a row whose version
#: has expired for an extra one.
_IS_RECENT: Final = "begun_at > clock_timestamp() - interval '1 day'"


class Fit(msgspec.Struct, frozen=True):
    """How a copy fits its source, as a worker or the command last found. See `CopySummary`.

    Attributes:
        former: The fields that the copy once used, and no longer does. It includes those that the copy has left out,
            because workers with other columns store their fits in turn during a deployment.
    """

    table: str
    type: str
    source: Recording | None = None
    fields: list[str] = []
    absent: list[str] = []
    mismatch: str | None = None
    former: list[str] = []
    frozen: list[str] = []


class State(msgspec.Struct, frozen=True):
    """A row of the table.

    Attributes:
        is_claimed: The runner of `resync` has written recently.
        is_recent: See `_IS_RECENT`.
        compared_at: In Unix seconds.
        begun_seconds, compared_seconds, failing_seconds: The time since ``begun_at``, `compared_at` and
            ``failing_since``.
        crash_mark: None unless the table is unlogged. It then changes whenever PostgreSQL may have emptied the table.
        dead_letters: See `CopySummary`.
        discarded_seconds: The time since the first dead letter was discarded after ``begun_at``, if one was.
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
    begun_seconds: float = 0.0
    crash_mark: str | None = None
    dead_letters: int = 0
    discarded_seconds: float | None = None

    @property
    def has_discards(self) -> bool:
        """Whether a row may be wrong for good. A resync that began after the discard covers the row."""
        return self.discarded_seconds is not None

    @property
    def may_be_emptied(self) -> bool:
        return self.outcome is not None and self.crash_mark != self.outcome.crash_mark

    @property
    def awaits_deployment(self) -> bool:
        return any(each and each.rollout == "running" for each in (self.resync, self.outcome))

    def summary(self) -> CopySummary:
        fit = self.fit
        return CopySummary(
            table=fit.table,
            topic=self.topic,
            type=fit.type,
            outbox=self.outbox or None,
            fields=fit.fields,
            absent=fit.absent,
            is_described=fit.source is not None,
            mismatch=fit.mismatch,
            is_filled=self._is_filled(),
            last=self._last(),
            progress=self._progress(),
            dead_letters=self.dead_letters,
            may_be_emptied=self.may_be_emptied,
            awaits_deployment=self.awaits_deployment,
            frozen=fit.frozen,
            has_discards=self.has_discards,
            idle_seconds=self._idle_seconds(),
        )

    def _idle_seconds(self) -> float:
        if self.fit.source is None:
            return self.begun_seconds
        if self.resync or self.discarded_seconds is None:
            return 0.0
        return min(self.discarded_seconds, self.compared_seconds)

    def _is_filled(self) -> bool:
        if self.outcome is None or (self.resync and self.resync.is_fill):
            return False
        return not (self.outcome.differences.rejected or self.may_be_emptied or self.awaits_deployment)

    def _last(self) -> Comparison | None:
        last = self.outcome
        if last is None:
            return None
        return Comparison(
            cause=last.cause,
            finished_at=self.compared_at,
            differences=last.differences,
            outboxes=last.outboxes,
            is_fill=last.is_fill,
            shared_with=last.shared_with,
            changed=last.source.changed,
            follows_change=last.cause == "restore" and last.source.is_stale,
        )

    def _progress(self) -> Progress | None:
        resync = self.resync
        if resync is None:
            return None
        delay = resync.delay
        if not (self.is_claimed or resync.is_stalled):
            delay = "no worker is running it"
        return Progress(
            resync.cause,
            resync.position,
            resync.total,
            delay,
            resync.is_stalled,
            resync.differences,
            self.begun_seconds,
            may_delete=resync.may_delete,
            is_abandoned=not self.is_claimed,
        )


class Marks(msgspec.Struct, frozen=True, array_like=True):
    """What a write needs from a `State`."""

    source: Recording | None = None
    floor: int = 0
    complete: frozenset[str] = frozenset()


class Unapplied(msgspec.Struct, frozen=True, array_like=True):
    """A topic's events that the consumer has acknowledged without applying them.

    Attributes:
        retrying, dead: The keys of its waiting events, and of its dead letters.
        has_gap: Others will come from a backfill.
    """

    retrying: frozenset[str] = frozenset()
    dead: frozenset[str] = frozenset()
    has_gap: bool = False


class Keepers(NamedTuple):
    """Everyone else who keeps a copy in one table.

    Attributes:
        consumers: Those that keep the same topic, as after a renaming.
        shared_with: Describes each copy of another topic, or of a topic with the same name from another database.
    """

    consumers: list[str]
    shared_with: list[str]


def list_copies(connection: Connection, schema: str) -> list[State]:
    """Return the state of every consumer's copies."""
    has_history = is_readable(connection, schema, "failure_history")
    [(states,)] = query(connection, f"SELECT {_states(schema, 'true', has_history=has_history)}")
    return msgspec.json.decode(states, type=list[State])


def _states(schema: str, condition: str, *, has_history: bool) -> str:
    """Return a subquery for the JSON of a list of `State`.

    A discard writes ``failure_history`` in its own transaction, so no crash separates the two, and operators need no
    right to change a copy's state. Its rows since ``begun_at`` are read by the primary key.

    Args:
        has_history: The role may read that table, which a worker can otherwise do without.
    """
    discarded_at = "NULL::timestamptz"
    if has_history:
        discarded_at = f"""(
            SELECT min(acted_at) FROM {identifier(schema, "failure_history")} history WHERE {AWAITS_RESYNC})"""
    return f"""(
        WITH dead AS MATERIALIZED (
            SELECT consumer, topic, type, count(*) FROM {identifier(schema, "dead_letters")}
            WHERE {condition} AND reason NOT IN ('{LOST}', '{LOST_APPLIED}') GROUP BY consumer, topic, type
        )
        SELECT coalesce(json_agg(state ORDER BY consumer, topic, outbox), '[]')::text FROM (
            SELECT consumer, topic, outbox, fit, complete, floor, resync, outcome,
                (claimed_until > clock_timestamp()) IS TRUE AS is_claimed, ({_IS_RECENT}) IS TRUE AS is_recent,
                coalesce(date_part('epoch', compared_at), 0) AS compared_at,
                coalesce(date_part('epoch', clock_timestamp() - compared_at), 0) AS compared_seconds,
                coalesce(date_part('epoch', clock_timestamp() - failing_since), 0) AS failing_seconds,
                coalesce(date_part('epoch', clock_timestamp() - begun_at), 0) AS begun_seconds,
                {crash_mark("fit ->> 'table'")} AS crash_mark,
                (SELECT coalesce(sum(count), 0) FROM dead
                 WHERE (dead.consumer, dead.topic) = (copy.consumer, copy.topic)
                    AND (type IS NULL OR type IN (fit ->> 'type' || '.saved', fit ->> 'type' || '.deleted'))
                ) AS dead_letters,
                date_part('epoch', clock_timestamp() - {discarded_at}) AS discarded_seconds
            FROM {identifier(schema, "consumer_copies")} copy WHERE {condition}) state)"""


class Survey(NamedTuple):
    """A consumer's states, and each copy's result of `describing`."""

    states: list[State]
    descriptions: Sequence[str | None]


class Copies(ConsumerQueries):
    """The copies of one consumer. Statements use the primary key, unless they say otherwise."""

    _has_history: bool | None = None  # read once, so that a survey stays one statement

    @property
    def _table(self) -> str:
        return identifier(self.schema, "consumer_copies")

    def _where(self, topic: str, outbox: str | None = None) -> str:
        condition = f"consumer = {literal(self.consumer)} AND topic = {literal(topic)}"
        return condition if outbox is None else f"{condition} AND outbox = {literal(outbox)}"

    def _states(self, connection: Connection, condition: str) -> str:
        if self._has_history is None:
            self._has_history = is_readable(connection, self.schema, "failure_history")
        return _states(self.schema, condition, has_history=self._has_history)

    # --- on the consumer's own connection, in autocommit mode ---

    def survey(self, connection: Connection, tables: Sequence[tuple[KeptCopy, str]]) -> Survey:
        """Read the states and the tables, which are given with their `Layout.name`, in one statement."""
        subqueries = [describing(copy, name) for copy, name in tables]
        states = self._states(connection, f"consumer = {literal(self.consumer)}")
        # The text repeats, so unlike the others this statement is worth preparing.
        [(found, *descriptions)] = execute(connection, f"SELECT {', '.join([states, *subqueries])}")
        return Survey(msgspec.json.decode(found, type=list[State]), descriptions)

    def states(self, connection: Connection, topic: str) -> list[State]:
        [(states,)] = query(connection, f"SELECT {self._states(connection, self._where(topic))}")
        return msgspec.json.decode(states, type=list[State])

    def state(self, connection: Connection, topic: str, outbox: str, fit: Fit) -> State:
        """Return one state, or an empty one with this fit."""
        stored = (state for state in self.states(connection, topic) if state.outbox == outbox)
        return next(stored, State(self.consumer, topic, outbox, fit))

    def unapplied(self, connection: Connection, topic: str) -> Unapplied:
        """Scans the consumer's waiting events and dead letters."""
        statement = """
            SELECT json_build_array(
                ARRAY(SELECT DISTINCT key FROM {message_failures}
                      WHERE consumer = %(consumer)s AND topic = %(topic)s AND key IS NOT NULL),
                ARRAY(SELECT DISTINCT key FROM {dead_letters}
                      WHERE consumer = %(consumer)s AND topic = %(topic)s AND key IS NOT NULL
                          AND reason <> 'hook_failed'),
                EXISTS (SELECT FROM {consumer_gaps}
                        WHERE consumer = %(consumer)s AND split_part(stream, ':', 1) = %(topic)s AND state = 'pending')
            )::text
        """
        [(found,)] = self._run(connection, statement, {"consumer": self.consumer, "topic": topic})
        return msgspec.json.decode(found, type=Unapplied)

    def store_fit(self, connection: Connection, topic: str, outbox: str, fit: Fit) -> None:
        """Until the first resync, ``begun_at`` is the time of the first call."""
        statement = """
            INSERT INTO {consumer_copies} AS copy (consumer, topic, outbox, fit, begun_at)
            VALUES (%(consumer)s, %(topic)s, %(outbox)s, %(fit)s, clock_timestamp())
            ON CONFLICT (consumer, topic, outbox) DO UPDATE
            SET fit = excluded.fit, begun_at = coalesce(copy.begun_at, excluded.begun_at)
        """
        self._transact(connection, statement, topic=topic, outbox=outbox, fit=_encode(fit))

    def store_identity(self, connection: Connection, topic: str, outbox: str, identity: str) -> None:
        """Give `Resync.identity` to an outcome that lacks it."""
        statement = """
            UPDATE {consumer_copies} SET outcome = outcome || jsonb_build_object('identity', %(identity)s::text)
            WHERE (consumer, topic, outbox) = (%(consumer)s, %(topic)s, %(outbox)s)
                AND coalesce(outcome ->> 'identity', '') = ''
        """
        self._transact(connection, statement, topic=topic, outbox=outbox, identity=identity)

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
        return parse_layout(copy, description, self.schema), defaultdict(Marks, by_outbox)

    def keepers(self, connection: Connection, topic: str, table: str) -> Keepers:
        """Return the table's other keepers. Scans ``consumer_copies`` in each schema that the role can read."""
        identities: dict[tuple[str, str, str], set[str]] = defaultdict(set)  # by schema, consumer and topic
        for schema in ledger_schemas(connection):
            statement = f"""
                SELECT consumer, topic, coalesce(coalesce(resync, outcome) ->> 'identity', '')
                FROM {identifier(schema, "consumer_copies")} WHERE fit ->> 'table' = {literal(table)} ORDER BY 1, 2
            """
            for consumer, its_topic, identity in query(connection, statement):
                identities[schema, consumer, its_topic] |= {identity} - {""}
        own = identities.pop((self.schema, self.consumer, topic), set())
        keepers = Keepers([], [])
        for (_, consumer, its_topic), theirs in identities.items():
            if its_topic != topic:
                keepers.shared_with.append(f"topic {its_topic} of consumer {consumer}")
            elif own and theirs and own.isdisjoint(theirs):
                keepers.shared_with.append(f"topic {topic} of consumer {consumer} from another database")
            else:
                keepers.consumers.append(consumer)
        return keepers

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
            floor = greatest(floor, {later.floor if later.phase is Phase.SWEEPING else 0})"""
        return self._replace(connection, topic, outbox, earlier, assignments)

    def finish(self, connection: Connection, topic: str, outbox: str, earlier: Resync, outcome: Resync) -> bool:
        """Like `advance`, for the last step."""
        if outcome.shared_with:  # the other copies must not delete these rows, even after this state is gone
            statement = f"""
                UPDATE {self._table} SET outcome = outcome - 'pure_table'
                WHERE fit -> 'table' IN (SELECT fit -> 'table' FROM {self._table} WHERE {self._where(topic)})
            """
            query(connection, statement)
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
