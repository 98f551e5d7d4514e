"""The rules of `Order.LATEST` and `Order.NEXT`.

A single event that is plainly in order is usually admitted by its ledger insert instead.

A version is *reused* if two events of an entity have it, or if their versions contradict the order in which they were
recorded. `Order.LATEST` compares every event with the one that set the stored version, so it notices if an entity does
not end with its last recorded event. `Order.NEXT` applies each version once, so it examines only the events it refuses.

Both dead-letter a change that they refuse for that reason. If `Order.LATEST` learns of a reuse only after it has
applied the later event, nothing is left to dead-letter, and the status reports the key.

Two tenants' versions say nothing about each other, so an event that another tenant's version refuses is dead-lettered.
With ``external_versions``, the order of recording says nothing, and only equal versions can be a reuse.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from consumer.handlers import Consumer
from consumer.handlers.table import CATCH_ALL
from consumer.ledger import Connection, DeadLetter, Entity, Ledger
from consumer.ledger.origins import Origin
from consumer.ledger.states import are_different_scopes, is_same_state
from consumer.ledger.tenants import are_different_tenants
from consumer.ledger.versions import SHARED, StoredVersion
from consumer.processing.failures.policy import park, park_or_dead_letter
from consumer.processing.outcomes import APPLIED, DEAD, IGNORED, STALE, Item, Outcome
from outbox.transport.reports import MISSING_VERSION_CAUSES, VERSION_REUSED

#: A recorded table's versions are microseconds since the Unix epoch. Counters stay below them, and nanoseconds above.
_CLOCK_VERSIONS = range(10**15, 10**16)

_EXTERNAL_VERSIONS_ADVICE = (
    ". If the versions come from another system and can be recorded out of order, as those of webhooks can, pass "
    "external_versions=True to the handler"
)
_OTHER_TENANT_ADVICE = (
    "If each tenant has its own entity, put the tenant in the key, record the change again, and discard this event. "
    "If tenants share the entity, record its events inside context.bind(tenant=None), and requeue this one with "
    "--restart-sequence if it has the current state"
)


class VersionRules:
    """Decides the outcomes of versioned events whose ledger rows the open transaction has inserted."""

    def __init__(self, consumer: Consumer, ledger: Ledger, gap_seconds: float) -> None:
        self._consumer = consumer
        self._ledger = ledger
        self._gap_seconds = gap_seconds

    def admit(self, raw: Connection, items: Sequence[Item], lock_seconds: float) -> dict[Item, Outcome]:
        """Lock the versions of one unit, and advance them for the items that are in order."""
        for item in items:  # an earlier transaction may have been rolled back
            item.conflict = None
            item.dead_letter = None
        sharing_types = items[0].sharing_types  # they can differ between the topics of one batch
        is_irregular = any(item.leased_retry or item.sharing_types != sharing_types for item in items)
        if len(items) == 1 or CATCH_ALL in sharing_types or is_irregular:
            return self._examine(raw, items, lock_seconds)
        return self._admit_batch(raw, items, lock_seconds)

    def _examine(self, raw: Connection, items: Sequence[Item], lock_seconds: float) -> dict[Item, Outcome]:
        """Lock and read the stored versions, and decide by them."""
        scopes = [scope for item in items for scope in item.version_scopes]
        stored = self._ledger.versions.lock(raw, scopes, lock_seconds)
        entity = scopes[0]
        if entity.is_sequence:
            [item] = items  # `on_batch` does not support it
            return {item: self._admit_next(raw, item, entity, stored[entity])}
        lost = self._lost_events(raw, items, stored)
        overtaken = _overtaken_by_lost_events(items, stored, lost)  # before another type supplies a version
        if entity.is_shared:
            self._include_sharing_types(raw, stored)
        for undone in _lost_events_undone(items, stored, lost):
            stored[undone] = None
        rest = [item for item in items if item not in overtaken]
        return overtaken | self._admit_latest(raw, rest, stored)

    # --- Order.LATEST ---

    def _admit_batch(self, raw: Connection, items: Sequence[Item], lock_seconds: float) -> dict[Item, Outcome]:
        """Admit each entity's newest item in one statement, and `_examine` those that are not plainly in order."""
        newest: dict[Entity, Item] = {}
        for item in items:
            assert item.entity is not None
            other = newest.get(item.entity)
            if other is None or other.version < item.version:
                newest[item.entity] = item
        offered = {entity: item.offered for entity, item in newest.items()}
        first = items[0]
        assert first.event is not None
        versions = self._ledger.versions
        doubtful = versions.advance_in_order(raw, offered, first.event.type, first.sharing_types, lock_seconds)
        outcomes = {item: APPLIED for entity, item in newest.items() if entity not in doubtful}
        rest = [item for item in items if item not in outcomes]
        superseded = [item for item in rest if item.entity not in doubtful]
        outcomes |= self._admit_latest(raw, superseded, offered)
        if doubtful:
            outcomes |= self._examine(raw, [item for item in rest if item.entity in doubtful], lock_seconds)
        return outcomes

    def _lost_events(
        self, raw: Connection, items: Sequence[Item], stored: Mapping[Entity, StoredVersion | None]
    ) -> Mapping[Entity, StoredVersion | None]:
        """Return each entity's last applied event, if it was lost. The stored version then names no event."""
        unknown = set()
        for item in items:
            assert item.entity is not None
            current = stored[item.entity]
            if current is None or not current.origin.event_id:
                unknown.add(item.entity)
        if not unknown:
            return {}
        return self._ledger.versions.revoked(raw, unknown)

    def _admit_latest(
        self, raw: Connection, items: Sequence[Item], stored: Mapping[Entity, StoredVersion | None]
    ) -> dict[Item, Outcome]:
        """Admit at most the newest item of each entity."""
        latest = dict(stored)
        applied: dict[Entity, Item] = {}
        repeated: dict[Entity, StoredVersion] = {}
        reused: dict[Entity, StoredVersion] = {}
        outcomes = dict.fromkeys(items, STALE)
        for item in sorted(items, key=lambda item: -item.version):
            entity = item.entity
            assert entity is not None
            current = latest[entity]
            if current is None or _replaces(item, current):
                applied[entity] = item
                latest[entity] = item.offered
            elif _is_of_other_tenant(item, current):
                outcomes[item] = _dead_letter_other_tenant(item, current)
                continue
            elif _is_late(item, current):
                pass
            elif _repeats(item, current, stored):
                if current.state_digest is None:  # it may be a change after all
                    item.conflict = current
                    reused[entity] = StoredVersion(item.version, item.origin)
                if current.origin.event_id:
                    latest[entity] = repeat = _confirmed(current, item)
                    repeated |= dict.fromkeys(item.version_scopes, repeat)
                continue
            elif not _is_replaced_counter(item, current):
                outcomes[item] = _dead_letter_change(item, current)
                continue
            if current and (last := _find_outdating(item, current)):
                item.conflict = current
                reused[entity] = max(last, reused.get(entity, last), key=lambda event: event.origin)
        if applied:
            self._advance(raw, applied.values())
        if repeated:
            self._ledger.versions.repeat(raw, repeated)
        if reused:
            self._ledger.versions.mark_reused(raw, reused)
        return outcomes | dict.fromkeys(applied.values(), APPLIED)

    def _advance(self, raw: Connection, items: Iterable[Item]) -> None:
        """Store the items' versions. A forced item also ends the higher versions of the types that share its own."""
        reached: dict[Entity, StoredVersion] = {}
        for item in items:
            entity = item.entity
            if entity and entity.is_shared and _is_forced(item):
                for sharing in self._of_sharing_types(raw, entity.topic, [entity.key]):
                    self._ledger.versions.revoke(raw, sharing)
            reached |= dict.fromkeys(item.version_scopes, item.offered)
        self._ledger.versions.advance(raw, reached)

    def _include_sharing_types(self, raw: Connection, stored: dict[Entity, StoredVersion | None]) -> None:
        """Raise each shared version to the highest that a worker without ``across_types`` has stored for its types."""
        for topic in {entity.topic for entity in stored}:
            keys = [entity.key for entity in stored if entity.is_shared and entity.topic == topic]
            for entity, of_type in self._of_sharing_types(raw, topic, keys).items():
                shared = Entity(topic, SHARED, entity.key)
                highest = stored[shared]
                # At equal versions, the shared row may describe the event under examination, which would hide a reuse.
                if highest is None or highest.version <= of_type.version:
                    stored[shared] = of_type

    def _of_sharing_types(self, raw: Connection, topic: str, keys: Sequence[str]) -> dict[Entity, StoredVersion]:
        """Return the keys' versions of each type whose handler has ``across_types``."""
        found = {}
        for entity, of_type in self._ledger.versions.of_each_type(raw, topic, keys).items():
            handler = self._consumer.handler_table.find(topic, entity.type)
            if of_type and handler and handler.across_types:
                found[entity] = of_type
        return found

    # --- Order.NEXT ---

    def _admit_next(self, raw: Connection, item: Item, entity: Entity, current: StoredVersion | None) -> Outcome:
        if current and item.version <= current.version:
            return self._refuse_passed(raw, item, entity, current)
        awaited = current.version + 1 if current else 1
        if item.version > awaited:
            if not (item.leased_retry and item.leased_retry.past_gap):
                return self._wait(raw, item, entity, awaited)
            self._ledger.versions.mark_skipped(raw, entity, range(awaited, item.version))
        first_version = item.version
        if current and current.first_version:
            first_version = current.first_version
        self._ledger.versions.advance(raw, {entity: item.offered._replace(first_version=first_version)})
        self._ledger.missing_versions.wake_successors(raw, entity, item.version)
        return APPLIED if item.handler else IGNORED

    def _refuse_passed(self, raw: Connection, item: Item, entity: Entity, current: StoredVersion) -> Outcome:
        """Dead-letter an event whose version the sequence has passed, unless it was skipped or may be a replay."""
        if _is_of_other_tenant(item, current):
            return _dead_letter_other_tenant(item, current)
        contradicts = _contradicts(item.version, item.origin, current)
        if self._ledger.versions.was_skipped(raw, entity, item.version):
            if contradicts:
                item.conflict = current
                self._ledger.versions.mark_reused(raw, {entity: StoredVersion(item.version, item.origin)})
            return STALE
        if not (contradicts or self._was_used_by_another(raw, item, current)):
            return STALE
        return _dead_letter(item, current, _reuse_error(item, current, "If the key was deleted and created again"))

    def _was_used_by_another(self, raw: Connection, item: Item, current: StoredVersion) -> bool:
        """Whether the item's version is known to have been applied, and the item is known not to be a replay.

        This finds a reuse that was recorded first but processed last, as when two outboxes share a key.
        """
        if current.first_version is None or not current.first_version <= item.version < current.version:
            return False
        if item.leased_retry:  # it has waited since its first delivery
            return True
        return self._ledger.processed.would_remember(raw, item.origin, current.origin)

    def _wait(self, raw: Connection, item: Item, entity: Entity, awaited: int) -> Outcome:
        """Park an early event. It does not time out while the event that continues its sequence is queued."""
        is_overdue = item.leased_retry is not None and item.leased_retry.expired
        if is_overdue and self._ledger.missing_versions.has_predecessor(raw, entity, awaited, item.version):
            return park(item, "gap", self._gap_seconds)
        error = f"timed out waiting for version {awaited} (CONSUMER_GAP_SECONDS). {MISSING_VERSION_CAUSES}"
        return park_or_dead_letter(item, "gap", self._gap_seconds, error)


def _overtaken_by_lost_events(
    items: Sequence[Item], stored: Mapping[Entity, StoredVersion | None], lost: Mapping[Entity, StoredVersion | None]
) -> dict[Item, Outcome]:
    """Refuse the items that may precede a lost event, while the version that was applied before it is unknown.

    That version may be higher than theirs. If one of them has the newest committed version after all,
    ``consumer reconcile --repair`` applies it.
    """
    overtaken = {}
    for item in items:
        assert item.entity is not None
        last = lost.get(item.entity)
        if last is None or stored[item.entity] is not None:
            continue
        may_precede = _has_external_version(item) or item.origin.may_precede(last.origin)
        if item.version >= last.version or not may_precede:
            continue
        if not _is_of_other_tenant(item, last):
            overtaken[item] = STALE
        elif not _is_forced(item):
            overtaken[item] = _dead_letter_other_tenant(item, last)
    return overtaken


def _lost_events_undone(
    items: Sequence[Item], stored: Mapping[Entity, StoredVersion | None], lost: Mapping[Entity, StoredVersion | None]
) -> set[Entity]:
    """Return the entities whose committed version is sent again after a lost event has overwritten its effect."""
    undone = set()
    for item in items:
        assert item.entity is not None
        last = lost.get(item.entity)
        current = stored[item.entity]
        if last is None or current is None:
            continue
        if item.version == current.version < last.version and not item.origin.may_precede(last.origin):
            undone.add(item.entity)
    return undone


def _reuse_error(item: Item, current: StoredVersion, condition: str) -> str:
    return (
        f"version {item.version} is already used: the key is at {current.describe()}. {condition}, requeue this event "
        "with --restart-sequence. Otherwise discard it"
    )


def _dead_letter_change(item: Item, current: StoredVersion) -> Outcome:
    error = _reuse_error(item, current, "If it has the key's current state in the producer")
    if item.version < current.version:
        error += _EXTERNAL_VERSIONS_ADVICE
    return _dead_letter(item, current, error)


def _dead_letter_other_tenant(item: Item, current: StoredVersion) -> Outcome:
    error = f"version {item.version} is refused, because another tenant has left the key at {current.describe()}"
    return _dead_letter(item, current, f"{error}. {_OTHER_TENANT_ADVICE}")


def _dead_letter(item: Item, current: StoredVersion, error: str) -> Outcome:
    item.conflict = current
    item.dead_letter = DeadLetter(item.delivery, item.event, VERSION_REUSED, error, attempts=0)
    return DEAD


def _is_forced(item: Item) -> bool:
    return item.leased_retry is not None and item.leased_retry.past_gap


def _has_external_version(item: Item) -> bool:
    return item.handler is not None and item.handler.external_versions


def _is_of_other_tenant(item: Item, current: StoredVersion) -> bool:
    return are_different_tenants(item.tenant_digest, current.tenant_digest)


def _replaces(item: Item, current: StoredVersion) -> bool:
    """Whether `Order.LATEST` applies an item. A forced item's origin counts, unless its version is external."""
    if not _is_forced(item):
        return item.version > current.version
    if _is_of_other_tenant(item, current):
        return True
    if _has_external_version(item):
        return item.version >= current.version
    if item.version > current.version:
        return not (current.origin.event_id and current.origin.is_after(item.origin))
    return not _is_late(item, current)


def _is_late(item: Item, current: StoredVersion) -> bool:
    """Whether an item that does not replace `current` precedes it, or is the event that set it."""
    if _has_external_version(item):
        if item.version < current.version:
            return True
        if current.state_digest is not None and not _has_state(item, current):
            return False
    if item.version >= current.version and current.origin.is_after(item.origin):
        return True
    return not _contradicts(item.version, item.origin, current)


def _repeats(item: Item, current: StoredVersion, stored: Mapping[Entity, StoredVersion | None]) -> bool:
    """Whether an item sends the applied state again. Without a stored digest, type and version decide."""
    if current.state_digest is not None:
        return _has_state(item, current)
    of_type = stored[item.version_scopes[-1]]
    return of_type is not None and item.version == of_type.version == current.version


def _has_state(item: Item, current: StoredVersion) -> bool:
    """Whether an item has the type and payload of `current`. If the stored tenant is unknown, the scope stands in."""
    assert current.state_digest is not None
    digest = item.digest_for(current.origin)
    if current.tenant_digest is None and are_different_scopes(digest, current.state_digest):
        return False
    return is_same_state(digest, current.state_digest)


def _confirmed(current: StoredVersion, repeat: Item) -> StoredVersion:
    """Return `current` as of an item that repeats it, so that a change from before that item is no longer forced."""
    return current._replace(
        origin=current.origin.moved_to(repeat.origin),
        state_digest=repeat.digest_for(current.origin),
        tenant_digest=current.tenant_digest or repeat.tenant_digest,
    )


def _is_replaced_counter(item: Item, current: StoredVersion) -> bool:
    """Whether a producer still numbers a change itself, although a recorded table now publishes the key."""
    return item.version < _CLOCK_VERSIONS.start and current.version in _CLOCK_VERSIONS


def _find_outdating(item: Item, current: StoredVersion) -> StoredVersion | None:
    """Return the event with the lower version, if it seems to have been recorded after the other one."""
    origin = item.origin
    if _is_forced(item) or _has_external_version(item) or item.version == current.version:
        return None
    # While a retry waited, earlier events may have been published again, behind it. Only sure times can show that.
    if item.leased_retry and not (origin.may_be_misdated or current.origin.may_be_misdated):
        origin = origin._replace(stream_id="")
    if not _contradicts(item.version, origin, current):
        return None
    return current if current.version < item.version else StoredVersion(item.version, origin)


def _contradicts(version: int, origin: Origin, current: StoredVersion) -> bool:
    """Whether an event and the one that set `current` cannot belong to one history of increasing versions."""
    if not current.origin.event_id:  # only an upper bound of its origin is known
        return version <= current.version and origin.is_after(current.origin)
    if version < current.version:
        return origin.is_after(current.origin)
    if version > current.version:
        return current.origin.is_after(origin)
    return origin.event_id != current.origin.event_id
