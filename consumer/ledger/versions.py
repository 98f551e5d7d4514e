"""SQL for ``entity_versions``, the highest applied version of each key.

Invariants:

* A version is locked before the handler runs, and advanced in the same transaction as the effect.
* Versions are locked in key order, so overlapping batches do not deadlock. While workers disagree about
  ``across_types``, a batch that is partly out of order can deadlock, and then runs again.
* The columns that describe an event count only while ``event_version`` equals ``version``. An operator can
  change ``version`` alone, and a stored row may lack them.
* ``tenant_digest`` counts only while ``tenant_event_id`` equals ``event_id``, which a worker of 0.9.0 changes alone.
* With ``across_types``, an event advances both its key's `SHARED` row and its own type's row, and must be newer than
  the rows of all the sharing types. Workers with and without the option can therefore run together.

Events that are plainly in order take one statement: `ProcessedMessages.insert_versioned` for a single event, and
`Versions.advance_in_order` for a batch.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from consumer.ledger.origins import Origin
from consumer.ledger.statements import (
    COUNT_AND_IDS,
    LOCK_TIMEOUT_SECONDS,
    Connection,
    ConsumerQueries,
    milliseconds,
    number_array,
    text_array,
    with_lock_timeout,
)
from consumer.ledger.tenants import NO_TENANT

#: The ``type`` of the rows that span event types: for `Order.NEXT`, and for `Order.LATEST` with ``across_types``.
SEQUENCE: Final = ""
SHARED: Final = "*"
#: The most rows that one event advances. A statement for so few is prepared.
_FEW_LOOKUPS: Final = 2

#: The columns that every insert fills in the same way, and their values for a single event.
EVENT_COLUMNS: Final = """
    consumer, topic, key, event_id, event_version, recorded_at, stream_id, state_digest,
    tenant_digest, tenant_event_id"""
EVENT_VALUES: Final = """%(consumer)s, %(topic)s, %(key)s, %(event_id)s::uuid, %(version)s::bigint,
    to_timestamp(%(recorded_seconds)s), %(stream_id)s, nullif(%(state_digest)s, '')::bigint,
    %(tenant_digest)s::bigint, %(event_id)s::uuid"""
#: The assignments that store them in an existing row ``v``. An event that was recorded after a reuse brings the key up
#: to date, and so ends the report.
STORE_EVENT: Final = """
    event_id = excluded.event_id, event_version = excluded.event_version, recorded_at = excluded.recorded_at,
    stream_id = excluded.stream_id, state_digest = excluded.state_digest, updated_at = now(),
    tenant_digest = excluded.tenant_digest, tenant_event_id = excluded.tenant_event_id,
    reused_at = CASE WHEN v.reused_at >= excluded.recorded_at THEN v.reused_at END"""
_STORED_TENANT = "CASE WHEN tenant_event_id = event_id THEN tenant_digest END"
#: The columns that `stored_versions` reads. They are text and integers, on which all drivers agree.
STORED_COLUMNS: Final = f"""
    topic, type, key, version, first_version, stream_id, state_digest, {_STORED_TENANT},
    CASE WHEN event_version = version THEN event_id::text END,
    (date_part('epoch', CASE WHEN event_version = version THEN recorded_at ELSE updated_at END) * 1e6)::bigint"""

#: Locks the entities in one pass, in the order of the arrays. A new one gets a row without a version.
_LOCK = with_lock_timeout("""
    INSERT INTO {entity_versions} (consumer, topic, type, key)
    SELECT %(consumer)s, topic, type, key
    FROM before,
        unnest(%(topics)s::text[], %(types)s::text[], %(keys)s::text[]) WITH ORDINALITY AS batch (topic, type, key, n)
    ORDER BY n
    ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = NULL WHERE false RETURNING key
""")

#: Looks up the entity in a row of ``batch``. The LIMIT keeps the planner from turning the subquery into a join.
_LOOKUP = f"""
    SELECT {STORED_COLUMNS} FROM {{entity_versions}}
    WHERE consumer = %(consumer)s AND topic = batch.topic AND type = batch.type AND key = batch.key LIMIT 1"""

#: Expands the result of `_json_rows`.
_ROWS = """json_to_recordset(%(rows)s::json) AS batch (
    topic text, type text, key text, version bigint, first_version bigint,
    event_id uuid, microseconds bigint, stream_id text, state_digest bigint, tenant_digest bigint)"""

#: The update is unconditional, because `VersionRules` has compared the versions while holding the lock.
_ADVANCE = f"""
    INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version, first_version)
    SELECT %(consumer)s, topic, key, event_id, version, to_timestamp(microseconds / 1e6::float8), stream_id,
           state_digest, tenant_digest, event_id, type, version, first_version
    FROM {_ROWS}
    ON CONFLICT (consumer, topic, type, key) DO UPDATE
    SET version = excluded.version, first_version = excluded.first_version, {STORE_EVENT}
"""

#: It keeps ``updated_at``, by which `LostEvents.versions_set_by` finds the transaction that applied the version.
_REPEAT = f"""
    INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type)
    SELECT %(consumer)s, topic, key, event_id, version, to_timestamp(microseconds / 1e6::float8), stream_id,
           state_digest, tenant_digest, event_id, type
    FROM {_ROWS}
    ON CONFLICT (consumer, topic, type, key) DO UPDATE
    SET recorded_at = excluded.recorded_at, stream_id = excluded.stream_id, state_digest = excluded.state_digest,
        tenant_digest = excluded.tenant_digest, tenant_event_id = excluded.tenant_event_id
    WHERE v.event_id = excluded.event_id
"""

#: A higher version that was not also recorded later may be a reuse, which `VersionRules` must examine. That includes a
#: tie in time, which only the stream can decide for IDs other than UUIDv7.
_IS_PLAINLY_NEWER = "v.version < excluded.version AND (excluded.recorded_at <= v.recorded_at) IS NOT TRUE"
#: Locks each entity in the order of the arrays, and advances it if it is plainly in order. An event that is not plainly
#: newer than the row of each sharing type offers no version, so it only takes the lock. It stores no ``event_version``
#: either, which would make a new row look revoked.
_ADVANCE_ENTITIES = f"""
    INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version)
    SELECT %(consumer)s, topic, key, event_id, offered, recorded_at, stream_id, state_digest,
        tenant_digest, event_id, %(entity_type)s, offered
    FROM before, (
        -- Hiding the number of keys keeps the estimated cost too low for JIT compilation.
        SELECT *, to_timestamp(microseconds / 1e6::float8) AS recorded_at FROM unnest(
            (SELECT %(topics)s::text[]), (SELECT %(keys)s::text[]), (SELECT %(versions)s::bigint[]),
            (SELECT %(ids)s::uuid[]), (SELECT %(microseconds)s::bigint[]), (SELECT %(stream_ids)s::text[]),
            (SELECT %(state_digests)s::bigint[]), (SELECT %(tenant_digests)s::bigint[])
        ) WITH ORDINALITY
            AS events (topic, key, version, event_id, microseconds, stream_id, state_digest, tenant_digest, n)
    ) AS batch, LATERAL (
        SELECT CASE WHEN NOT EXISTS (
            SELECT FROM unnest(%(sharing_types)s::text[]) AS sharing (type) WHERE (
                SELECT version >= batch.version OR recorded_at >= batch.recorded_at
                FROM {{entity_versions}}
                WHERE consumer = %(consumer)s AND topic = batch.topic AND type = sharing.type AND key = batch.key)
        ) THEN batch.version END AS offered
        OFFSET 0  -- evaluates it once for both columns
    ) AS offer
    ORDER BY n
    ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = excluded.version, {STORE_EVENT}
    WHERE {_IS_PLAINLY_NEWER}
    RETURNING {EVENT_COLUMNS}, version"""
#: With ``across_types``, the events that have advanced their `SHARED` rows then advance those of their own type.
_ADVANCE_OWN_TYPE = f"""
    INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version)
    SELECT {EVENT_COLUMNS}, %(event_type)s, version FROM shared WHERE version IS NOT NULL
    ORDER BY topic COLLATE "C", key COLLATE "C"
    ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = excluded.version, {STORE_EVENT}
    WHERE v.version < excluded.version OR v.version IS NULL
    RETURNING event_id"""
_ADVANCE_LATEST = with_lock_timeout(_ADVANCE_ENTITIES, COUNT_AND_IDS)
_ADVANCE_SHARED = with_lock_timeout(_ADVANCE_OWN_TYPE, COUNT_AND_IDS, steps=f"shared AS ({_ADVANCE_ENTITIES}),")


class Entity(NamedTuple):
    """The scope of a version. `type` is an event type, `SEQUENCE` or `SHARED`."""

    topic: str
    type: str
    key: str

    @property
    def is_sequence(self) -> bool:
        """Whether versions must be consecutive (`Order.NEXT`)."""
        return self.type == SEQUENCE

    @property
    def is_shared(self) -> bool:
        return self.type == SHARED


class StoredVersion(NamedTuple):
    """An applied version, and the origin of the event that set it.

    Attributes:
        first_version: In a sequence, the version since which each is known to be applied or marked as skipped.
        state_digest: For `Order.LATEST`, see `consumer.ledger.states`.
        tenant_digest: See `consumer.ledger.tenants`. None if the row does not say whether its event had a tenant.
    """

    version: int
    origin: Origin
    first_version: int | None = None
    state_digest: int | None = None
    tenant_digest: int | None = None

    def describe(self) -> str:
        if not self.origin.event_id:
            return f"version {self.version}"
        return f"version {self.version}, from event {uuid.UUID(self.origin.event_id)}"


class Versions(ConsumerQueries):
    """The entity versions of one consumer."""

    def lock(
        self, connection: Connection, entities: Iterable[Entity], lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS
    ) -> dict[Entity, StoredVersion | None]:
        """Lock the entities in order and return their applied versions.

        Waits up to `lock_timeout_seconds` per lock. Uses the primary key.
        """
        ordered = sorted(set(entities))
        parameters = self._batch_parameters(ordered)
        parameters["lock_timeout"] = milliseconds(lock_timeout_seconds)
        self._run(connection, _LOCK, parameters)
        return self.read(connection, ordered)

    def read(self, connection: Connection, entities: Collection[Entity]) -> dict[Entity, StoredVersion | None]:
        """Return the versions of the entities that have a row, without locks. Uses the primary key."""
        if not entities:
            return {}
        statement = f"""
            SELECT stored.*
            -- Hiding the arrays' length keeps the generic plan as cheap as a custom one, which avoids replanning.
            FROM unnest((SELECT %(topics)s::text[]), (SELECT %(types)s::text[]), (SELECT %(keys)s::text[]))
                    AS batch (topic, type, key),
                LATERAL ({_LOOKUP}) AS stored
        """
        return stored_versions(
            self._run_for_keys(connection, statement, self._batch_parameters(entities), len(entities))
        )

    def revoked(self, connection: Connection, entities: Collection[Entity]) -> dict[Entity, StoredVersion | None]:
        """Return each entity's last applied event, if its version was revoked or reset. Uses the primary key."""
        statement = f"""
            SELECT stored.*
            FROM unnest((SELECT %(topics)s::text[]), (SELECT %(types)s::text[]), (SELECT %(keys)s::text[]))
                    AS batch (topic, type, key),
                LATERAL (
                    SELECT topic, type, key, event_version, first_version, stream_id, state_digest, {_STORED_TENANT},
                        event_id::text, (date_part('epoch', recorded_at) * 1e6)::bigint
                    FROM {{entity_versions}}
                    WHERE consumer = %(consumer)s AND topic = batch.topic AND type = batch.type AND key = batch.key
                        AND event_version IS NOT NULL AND (version IS NULL OR version < event_version) LIMIT 1
                ) AS stored
        """
        rows = self._run_for_keys(connection, statement, self._batch_parameters(entities), len(entities))
        return stored_versions(rows)

    def of_each_type(
        self, connection: Connection, topic: str, keys: Sequence[str]
    ) -> dict[Entity, StoredVersion | None]:
        """Return the keys' versions per event type, without locks. Probes the primary key once per type and key."""
        statement = f"""
            WITH RECURSIVE types (name) AS (
                SELECT '{SEQUENCE}'  -- precedes every event type
                UNION ALL
                SELECT (
                    SELECT type FROM {{entity_versions}}
                    WHERE consumer = %(consumer)s AND topic = %(topic)s AND type > name ORDER BY type LIMIT 1)
                FROM types WHERE name IS NOT NULL
            ), batch (topic, type, key) AS (
                -- Hiding the number of keys keeps the estimated cost too low for JIT compilation.
                SELECT %(topic)s::text, name, key FROM types, unnest((SELECT %(keys)s::text[])) AS key
                WHERE name NOT IN ('{SEQUENCE}', '{SHARED}')
            )
            SELECT stored.* FROM batch, LATERAL ({_LOOKUP}) AS stored
        """
        parameters = {"consumer": self.consumer, "topic": topic, "keys": text_array(keys)}
        return stored_versions(self._run_for_keys(connection, statement, parameters, len(keys)))

    def advance(self, connection: Connection, versions: Mapping[Entity, StoredVersion]) -> None:
        """Store the versions of entities that this transaction has locked. Uses the primary key."""
        self._run(connection, _ADVANCE, {"consumer": self.consumer, "rows": _json_rows(versions)})

    def repeat(self, connection: Connection, versions: Mapping[Entity, StoredVersion]) -> None:
        """Store when the states of locked entities were last sent again. Uses the primary key."""
        self._run(connection, _REPEAT, {"consumer": self.consumer, "rows": _json_rows(versions)})

    def revoke(self, connection: Connection, entity: Entity) -> None:
        """Forget the version of a type whose `SHARED` row this transaction has locked. Uses the primary key."""
        statement = """
            UPDATE {entity_versions} SET version = NULL
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
        """
        self._run(connection, statement, {"consumer": self.consumer, **entity._asdict()})

    def advance_in_order(
        self,
        connection: Connection,
        newest: Mapping[Entity, StoredVersion],
        event_type: str,
        sharing_types: Sequence[str],
        lock_timeout_seconds: float,
    ) -> set[Entity]:
        """Lock the entities of events of one type, and advance those whose events are plainly newer.

        Returns the entities that it has not advanced. Locks in key order, and waits up to `lock_timeout_seconds` per
        lock. Uses the primary key.
        """
        entities = sorted(newest)
        topics, types, keys = zip(*entities, strict=True)
        versions, origins, _, state_digests, tenants = zip(*[newest[entity] for entity in entities], strict=True)
        microseconds, ids, stream_ids = zip(*origins, strict=True)
        parameters = {
            "consumer": self.consumer,
            "entity_type": types[0],
            "event_type": event_type,
            "sharing_types": text_array(sharing_types),
            "topics": text_array(topics),
            "keys": text_array(keys),
            "versions": number_array(versions),
            "ids": text_array(ids),
            "microseconds": number_array(microseconds),
            "stream_ids": text_array(stream_ids),
            "state_digests": number_array(state_digests),
            "tenant_digests": number_array(tenant or NO_TENANT for tenant in tenants),
            "batch_size": len(entities),
            "lock_timeout": milliseconds(lock_timeout_seconds),
        }
        statement = _ADVANCE_SHARED if entities[0].is_shared else _ADVANCE_LATEST
        [(count, advanced_ids)] = self._run_for_keys(connection, statement, parameters, len(entities))
        if count == len(entities):
            return set()
        advanced = {event_id.replace("-", "") for event_id in advanced_ids if event_id}  # an empty result is one NULL
        return {entity for entity, event_id in zip(entities, ids, strict=True) if event_id not in advanced}

    def mark_skipped(self, connection: Connection, entity: Entity, versions: range) -> None:
        """Record that an operator has skipped versions of a locked sequence. Uses the primary key."""
        statement = """
            UPDATE {entity_versions}
            SET skipped = coalesce(skipped, int8multirange()) + int8multirange(int8range(%(start)s, %(stop)s))
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
        """
        parameters = {"consumer": self.consumer, **entity._asdict(), "start": versions.start, "stop": versions.stop}
        self._run(connection, statement, parameters)

    def was_skipped(self, connection: Connection, entity: Entity, version: int) -> bool:
        """Whether `mark_skipped` has covered a version. Uses the primary key."""
        statement = """
            SELECT 1 FROM {entity_versions}
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
                AND skipped @> %(version)s::bigint
        """
        parameters = {"consumer": self.consumer, **entity._asdict(), "version": version}
        return bool(self._run(connection, statement, parameters).fetchall())

    def mark_reused(self, connection: Connection, latest: Mapping[Entity, StoredVersion]) -> None:
        """Make the status report locked entities, until an event after their `latest` one is applied."""
        statement = """
            INSERT INTO {entity_versions} AS v (consumer, topic, type, key, reused_at, reused_version)
            SELECT %(consumer)s, topic, type, key, to_timestamp(microseconds / 1e6::float8), version
            FROM unnest(
                %(topics)s::text[], %(types)s::text[], %(keys)s::text[],
                %(microseconds)s::bigint[], %(versions)s::bigint[]
            ) AS batch (topic, type, key, microseconds, version)
            ON CONFLICT (consumer, topic, type, key) DO UPDATE
            SET reused_at = excluded.reused_at, reused_version = excluded.reused_version
            WHERE v.reused_at IS NULL OR v.reused_at <= excluded.reused_at
        """
        parameters = self._batch_parameters(latest)
        parameters["microseconds"] = [event.origin.microseconds for event in latest.values()]
        parameters["versions"] = [event.version for event in latest.values()]
        self._run(connection, statement, parameters)

    def _run_for_keys(
        self, connection: Connection, statement: str, parameters: Mapping[str, object], count: int
    ) -> list[tuple[Any, ...]]:
        """Run a statement that looks up `count` keys or entities, and plan it anew unless they are few.

        A plan that was prepared while the table was small would scan it for every key.
        """
        prepare = False if count > _FEW_LOOKUPS else None
        return self._run(connection, statement, parameters, prepare=prepare).fetchall()

    def _batch_parameters(self, entities: Iterable[Entity]) -> dict[str, object]:
        """Return the consumer, and the parallel arrays that identify one or more entities."""
        topics, types, keys = zip(*entities, strict=True)
        return {
            "consumer": self.consumer,
            "topics": text_array(topics),
            "types": text_array(types),
            "keys": text_array(keys),
        }


def _json_rows(versions: Mapping[Entity, StoredVersion]) -> str:
    rows = [
        {
            **entity._asdict(),
            **stored.origin._asdict(),
            "version": stored.version,
            "first_version": stored.first_version,
            "state_digest": stored.state_digest,
            "tenant_digest": stored.tenant_digest,
        }
        for entity, stored in versions.items()
    ]
    return msgspec.json.encode(rows).decode()


def stored_versions(rows: Iterable[tuple[Any, ...]]) -> dict[Entity, StoredVersion | None]:
    """Convert rows of `STORED_COLUMNS`. An entity without an applied version maps to None."""
    versions: dict[Entity, StoredVersion | None] = {}
    for topic, type, key, version, first_version, stream_id, state_digest, tenant, event_id, microseconds in rows:
        if version is None:
            stored = None
        elif event_id is None:
            stored = StoredVersion(version, Origin.unknown(microseconds))
        else:
            origin = Origin(microseconds, event_id.replace("-", ""), stream_id)
            stored = StoredVersion(version, origin, first_version, state_digest, tenant)
        versions[Entity(topic, type, key)] = stored
    return versions
