"""SQL that restarts a key's versions at a dead letter. See `actions` for the rules on locks."""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from consumer.ledger.origins import Origin
from consumer.ledger.statements import Connection, ConsumerQueries
from consumer.ledger.tenants import tenant_of_scope
from consumer.ledger.versions import SEQUENCE, STORED_COLUMNS, Entity, StoredVersion, stored_versions
from outbox.envelope.scope import scope_of
from outbox.transport import Delivery
from outbox.transport.reports import VERSION_REUSED


class ReusedLetter(NamedTuple):
    """A dead letter whose version was already used."""

    number: int
    version: int
    origin: Origin
    tenant_digest: int


class SequenceActions(ConsumerQueries):
    """The steps of a restart. The caller runs them in the transaction that requeues the dead letters."""

    def reused_letters(self, connection: Connection, numbers: Sequence[int]) -> dict[Entity, list[ReusedLetter]]:
        """Return those of the dead letters that have a reused version, by entity. Uses primary keys.

        Only `Order.LATEST` leaves a row for the event's type in entity_versions. Any other belongs to a sequence.
        """
        statement = """
            SELECT id, topic, key, version, (
                SELECT type FROM {entity_versions} v
                WHERE v.consumer = d.consumer AND v.topic = d.topic AND v.type = d.type AND v.key = d.key
            ), stream, stream_id, fields
            FROM {dead_letters} d
            WHERE id = ANY (%s::bigint[]) AND reason = %s
        """
        letters = defaultdict(list)
        rows = self._run(connection, statement, (list(numbers), VERSION_REUSED))
        for number, topic, key, version, type, *entry in rows:
            delivery = _delivery(*entry)
            tenant = tenant_of_scope(scope_of(delivery.event().headers))
            letter = ReusedLetter(number, version, _origin(delivery), tenant)
            letters[Entity(topic, type or SEQUENCE, key)].append(letter)
        return letters

    def current(self, connection: Connection, entity: Entity, *, lock: bool) -> StoredVersion | None:
        """Return a sequence's version. With `lock`, raise LockNotAvailable if a worker is applying the next one."""
        statement = f"""
            SELECT {STORED_COLUMNS} FROM {{entity_versions}}
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
        """
        if lock:
            statement += "FOR UPDATE NOWAIT"
        parameters = {"consumer": self.consumer, **entity._asdict()}
        return stored_versions(self._run(connection, statement, parameters)).get(entity)

    def unfinished(self, connection: Connection, entity: Entity) -> list[Origin]:
        """Return the origins of a key's versioned events that are waiting or could be requeued.

        Under `Order.LATEST`, the dead letters with a reused version and the forced events are left out, because they
        cannot overwrite a later event. Uses message_failures_key and dead_letters_key.
        """
        statement = """
            SELECT stream, stream_id, fields FROM (
                SELECT consumer, topic, key, version, stream, stream_id, fields FROM {message_failures}
                WHERE reason <> 'key_blocked' AND (%(is_sequence)s OR NOT past_gap)
                UNION ALL
                SELECT consumer, topic, key, version, stream, stream_id, fields FROM {dead_letters}
                WHERE reason NOT IN ('lost', 'lost_applied') AND NOT cut AND (%(is_sequence)s OR reason <> %(reused)s)
            ) AS unfinished
            WHERE hashtextextended(key, 0) = hashtextextended(%(key)s, 0)
                AND consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s AND version IS NOT NULL
        """
        parameters: dict[str, object] = {"consumer": self.consumer, **entity._asdict()}
        parameters |= {"is_sequence": entity.is_sequence, "reused": VERSION_REUSED}
        return [_origin(_delivery(*entry)) for entry in self._run(connection, statement, parameters)]

    def restart(self, connection: Connection, entity: Entity, version: int) -> None:
        """Make a locked sequence expect `version` next."""
        statement = """
            UPDATE {entity_versions}
            SET version = %(previous)s, event_version = NULL, skipped = NULL, updated_at = now()
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
        """
        self._run(connection, statement, {"consumer": self.consumer, **entity._asdict(), "previous": version - 1})


def _delivery(stream: str, stream_id: str, parts: Sequence[bytes]) -> Delivery:
    return Delivery(stream, stream_id, dict(zip(parts[::2], parts[1::2], strict=True)))


def _origin(delivery: Delivery) -> Origin:
    return Origin.of(delivery.event(), delivery.receipt)
