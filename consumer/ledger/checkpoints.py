"""SQL for ``consumer_checkpoints`` and ``consumer_positions``, which reveal a restored or copied database.

Invariants:

* A writer's ``seq`` only grows, and only in a database that has the writer's previous checkpoint.
* A position is stored only in a database that has the checkpoint which was committed after the position was verified.
* Each write is one transaction and one round trip, so a frozen worker locks no row. Connections use autocommit.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import json
import uuid
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from consumer.ledger.statements import Connection, ConsumerQueries, uuid_array

#: Changes when PostgreSQL restarts, a pooler switches to another server or database, or a restore recreates the table.
_SERVER = """
    extract(epoch FROM pg_postmaster_start_time()) || ' '
    || (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
    || ' ' || '{consumer_checkpoints}'::regclass::oid
"""


@dataclass(frozen=True, slots=True)
class RefusalRecord:
    """The record that this database was refused as a copy.

    Attributes:
        lasted_seconds: Time from the first refusal of the conflict to the latest.
        quiet_seconds: Time since the latest refusal.
    """

    lasted_seconds: float
    quiet_seconds: float


@dataclass(frozen=True, slots=True)
class StoredCheckpoints:
    """A consumer's checkpoints and positions in its database.

    Attributes:
        server: Identifies the running server and the database.
        seqs: The latest checkpoint of each requested writer that the database knows.
        positions: Per stream, the batch through which the database is complete, or None for no batch.
        elsewhere: The writers among `seqs` whose latest commit was on another server, or before a restart.
    """

    server: str
    seqs: Mapping[uuid.UUID, int]
    positions: Mapping[str, str | None]
    refusal: RefusalRecord | None
    elsewhere: Collection[uuid.UUID] = ()


class Checkpoints(ConsumerQueries):
    """The checkpoints and stream positions of one consumer. All statements use the primary keys."""

    def load(self, connection: Connection, writers: Collection[uuid.UUID]) -> StoredCheckpoints:
        """Return the given writers' checkpoints and all positions, from one snapshot."""
        statement = f"""
            SELECT {_SERVER}, (
                SELECT coalesce(json_object_agg(writer, seq), '{{{{}}}}') FROM {{consumer_checkpoints}}
                WHERE consumer = %(consumer)s AND writer = ANY (%(writers)s::uuid[])
            ), ARRAY(
                SELECT writer::text FROM {{consumer_checkpoints}}
                WHERE consumer = %(consumer)s AND writer = ANY (%(writers)s::uuid[]) AND server <> {_SERVER}
            ), coalesce(json_object_agg(stream, position), '{{{{}}}}'),
            extract(epoch FROM max(refused_until) - min(refused_since))::float8,
            extract(epoch FROM now() - max(refused_until))::float8
            FROM {{consumer_positions}} WHERE consumer = %(consumer)s
        """
        [row] = self._run(connection, statement, {"consumer": self.consumer, "writers": uuid_array(writers)})
        server, seqs, elsewhere, positions, lasted_seconds, quiet_seconds = row
        refusal = None
        if lasted_seconds is not None:
            refusal = RefusalRecord(lasted_seconds, quiet_seconds)
        return StoredCheckpoints(
            server=server,
            seqs={uuid.UUID(writer): seq for writer, seq in seqs.items()},
            positions=positions,
            refusal=refusal,
            elsewhere=set(map(uuid.UUID, elsewhere)),
        )

    def latest_writer(self, connection: Connection) -> uuid.UUID | None:
        """Return the writer that last committed a checkpoint, if any has."""
        statement = """
            SELECT writer FROM {consumer_checkpoints} WHERE consumer = %s AND seq > 0 ORDER BY updated_at DESC LIMIT 1
        """
        row = self._run(connection, statement, (self.consumer,)).fetchone()
        return row[0] if row else None

    def register(self, connection: Connection, writer: uuid.UUID, referenced: Collection[uuid.UUID]) -> str:
        """Create a writer at checkpoint 0 and return the server's identity.

        Also deletes the writers that have been inactive for a day, except those `referenced` in Redis.
        """
        statement = f"""
            WITH expired AS (
                DELETE FROM {{consumer_checkpoints}} WHERE consumer = %(consumer)s AND writer IN (
                    SELECT writer FROM {{consumer_checkpoints}}
                    WHERE consumer = %(consumer)s AND updated_at < now() - interval '1 day'
                        AND writer <> ALL (%(referenced)s::uuid[])
                    FOR UPDATE SKIP LOCKED
                )
            )
            INSERT INTO {{consumer_checkpoints}} (consumer, writer, seq, newest_batches)
            SELECT %(consumer)s, %(writer)s, 0, coalesce(jsonb_object_agg(key, batch), jsonb_build_object()) FROM (
                SELECT key, max(value::bigint) AS batch FROM {{consumer_checkpoints}}, jsonb_each(newest_batches)
                WHERE consumer = %(consumer)s GROUP BY key
            ) AS newest
            ON CONFLICT (consumer, writer) DO UPDATE SET updated_at = now() RETURNING {_SERVER}
        """
        [(server,)] = self._transact(connection, statement, writer=writer, referenced=uuid_array(referenced))
        return str(server)

    def advance(
        self, connection: Connection, writer: uuid.UUID, previous: int, seq: int, batches: Mapping[str, int]
    ) -> str | None:
        """Commit checkpoint `seq` and return the server's identity, or None if checkpoint `previous` is missing.

        Args:
            batches: By `batch_source`, the newest batch that the checkpoint covers. Stored values only grow.
        """
        statement = f"""
            UPDATE {{consumer_checkpoints}}
            SET server = {_SERVER},
                seq = greatest(seq, %(seq)s), updated_at = now(), newest_batches = newest_batches || (
                SELECT coalesce(jsonb_object_agg(key, value), jsonb_build_object()) FROM jsonb_each(%(batches)s)
                WHERE value > coalesce(newest_batches -> key, '-1')
            )
            WHERE consumer = %(consumer)s AND writer = %(writer)s AND seq >= %(previous)s RETURNING server
        """
        rows = self._transact(
            connection, statement, writer=writer, previous=previous, seq=seq, batches=json.dumps(batches)
        )
        if not rows:
            return None
        (server,) = rows[0]
        return str(server)

    def save_positions(
        self, connection: Connection, positions: Mapping[str, str | None], writer: uuid.UUID, seq: int
    ) -> None:
        """Store positions if the database has the writer's checkpoint `seq`.

        A stored position is kept if the new one is None or the stream has a pending gap. In the latter case the new one
        takes effect if the gap is dismissed, and ``updated_at`` still tells how long the consumer was absent.
        ``start`` marks where the database begins, so a topic has none unless events were skipped. A dismissal empties
        it, and the next position fills it.
        """
        statement = """
            INSERT INTO {consumer_positions} AS p (consumer, stream, acknowledged, position)
            SELECT %(consumer)s, stream, position, CASE WHEN NOT EXISTS (
                SELECT FROM {consumer_gaps} g
                WHERE g.consumer = %(consumer)s AND g.stream = new.stream AND g.state = 'pending'
            ) THEN position END
            FROM unnest(%(streams)s::text[], %(positions)s::text[]) AS new (stream, position)
            WHERE EXISTS (
                SELECT FROM {consumer_checkpoints}
                WHERE consumer = %(consumer)s AND writer = %(writer)s AND seq >= %(seq)s
            )
            ORDER BY stream
            ON CONFLICT (consumer, stream) DO UPDATE
            SET position = coalesce(excluded.position, p.position),
                start = CASE
                    WHEN p.start = '' THEN coalesce(excluded.position, '')
                    WHEN p.start IS NOT NULL THEN p.start
                    WHEN starts_with(p.stream, 'queue/') OR EXISTS (
                        SELECT FROM {consumer_gaps} g
                        WHERE g.consumer = p.consumer AND g.stream = p.stream AND g.state = 'skipped' AND g.events > 0
                    ) THEN p.position END,
                acknowledged = coalesce(excluded.acknowledged, p.acknowledged),
                updated_at = CASE WHEN EXISTS (
                    SELECT FROM {consumer_gaps} g
                    WHERE g.consumer = p.consumer AND g.stream = p.stream AND g.state = 'pending'
                ) THEN p.updated_at ELSE now() END
        """
        self._transact(
            connection, statement, streams=list(positions), positions=list(positions.values()), writer=writer, seq=seq
        )

    def refuse(self, connection: Connection, streams: Sequence[str]) -> None:
        """Record that another database is consuming these streams now."""
        statement = """
            INSERT INTO {consumer_positions} AS p (consumer, stream, refused_since, refused_until)
            SELECT %(consumer)s, stream, now(), now() FROM unnest(%(streams)s::text[]) AS stream ORDER BY stream
            ON CONFLICT (consumer, stream) DO UPDATE
            SET refused_since = coalesce(p.refused_since, now()), refused_until = now()
        """
        self._transact(connection, statement, streams=list(streams))

    def clear_refusal(self, connection: Connection) -> bool:
        """Delete the record of a refusal. Return whether there was one."""
        statement = """
            UPDATE {consumer_positions} SET refused_since = NULL, refused_until = NULL
            WHERE consumer = %(consumer)s AND refused_since IS NOT NULL RETURNING 1
        """
        return bool(self._transact(connection, statement))
