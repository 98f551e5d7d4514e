"""Name the outbox, and make it known to consumers.

A named outbox publishes each topic to streams of its own, so every stream still has one writer. The relay and its
tables use local stream names; the transport qualifies them (see `outbox.transport.naming`).

Invariants:

* A name is claimed in Redis before it is stored, so a database that is refused a name can still take another.
* A topic's known consumers are declared before the topic is registered. Nothing is trimmed until they have all arrived.
"""

from __future__ import annotations

import math
from contextlib import suppress

from outbox.errors import AccessDenied, NodeUnavailable, SettingsError, StreamUnusable
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.streams import Streams
from outbox.store import Connection, Group, Store
from outbox.store.recorded_tables import recorded_topics
from outbox.telemetry.repeats import Throttle
from outbox.transport import Router, is_queue, streams_of, topic_of
from outbox.transport.naming import Namespace, first_streams
from outbox.transport.types import or_raise

_log = Logger("outbox.relay")

#: Interval between registrations.
_REGISTER_SECONDS = 5.0
_REMIND_SECONDS = 60.0


class Registrar:
    """Owns the relay's `RelayContext.namespace`, and keeps a named outbox in the registry."""

    def __init__(self, context: RelayContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self._store = Store(context.settings.schema_name)  # without the fence, which is stale after a server change
        self._timer = context.pace.timer()
        self._failure_log = Throttle(_REMIND_SECONDS)
        self._stream_count = 0  # at the last registration

    @property
    def due_at(self) -> float:
        """The time of the next periodic registration."""
        if not self._context.namespace.outbox:
            return math.inf
        return self._timer.due_at

    def load(self, connection: Connection) -> None:
        """Use the stored name, or name an outbox that has never published. Must precede the lease and the streams.

        Raises:
            SettingsError: ``OUTBOX_NAME`` differs from the stored name, or another database has it.
        """
        name = self._context.settings.name
        self._select(self._store.names.namespace(connection, name))
        if name and not self._context.namespace.outbox and not self._store.batches.newest(connection):
            self._context.restores.require_complete(connection)  # a table may be empty only for now
            self._assign(connection, name)

    def claim(self, connection: Connection) -> None:
        """Name an outbox that has published before, and claim the name. Requires the lease, which refuses a copy.

        Raises:
            SettingsError: Another database has the name.
        """
        name = self._context.settings.name
        if name and not self._context.namespace.outbox:
            self._assign(connection, name)
        self._verify_claim(connection)
        self._timer.trigger()

    def run_due(self) -> None:
        """Register the outbox for its topics, periodically and after it has published to a new stream."""
        namespace = self._context.namespace
        if not namespace.outbox or not (self._timer.is_due() or len(self._streams) != self._stream_count):
            return
        connection = self._context.connect()
        lanes = self._context.settings.lanes
        self._verify_claim(connection)
        recorded = [name for topic in self._streams.recorded_topics for name in streams_of(topic, lanes.get(topic, 1))]
        streams = [name for name in {*self._streams, *self._streams.declared, *recorded} if namespace.is_named(name)]
        with suppress(NodeUnavailable):  # the node of the reports; the next registration reads them again
            self._declare_consumers(connection, streams)
        topics = {topic: lanes.get(topic, 1) for topic in map(topic_of, streams)}
        errors = self._context.transport.outboxes.register(namespace.outbox, topics)
        self._timer.reset(_REGISTER_SECONDS)
        self._stream_count = len(self._streams)
        for topic, error in errors.items():
            if self._failure_log.allows(topic):
                _log.warning(
                    "cannot register outbox %s for topic %s, so new consumers cannot find it yet: %s",
                    namespace.outbox,
                    topic,
                    error,
                    extra={"action": "registration_failed", "topic": topic},
                )

    def _assign(self, connection: Connection, name: str) -> None:
        self._select(assign_name(self._store, connection, self._context.transport, name))
        kept = ", ".join(sorted(self._context.namespace.unnamed_topics))
        _log.info(
            "this outbox is now named %s%s",
            name,
            f"; these topics keep their unnamed streams: {kept}" if kept else "",
            extra={"action": "outbox_named", "outbox": name},
        )

    def _select(self, namespace: Namespace) -> None:
        if namespace != self._context.namespace:
            self._context.transport.select_namespace(namespace)
            self._context.namespace = namespace

    def _verify_claim(self, connection: Connection) -> None:
        if name := self._context.namespace.outbox:
            with suppress(StreamUnusable):  # one node of a cluster; each stream also records its owner
                if not self._context.transport.outboxes.claim(name, self._store.epochs.identity(connection)):
                    raise name_taken(name)

    def _declare_consumers(self, connection: Connection, streams: list[str]) -> None:
        """Declare a group for each consumer that has reported a stream's topic. A queue keeps its jobs without one."""
        missing = [
            Group(stream, consumer.name, 0)
            for consumer in self._context.transport.reports.read().values()
            for stream in streams
            if topic_of(stream) in consumer.topics
            and topic_of(stream) not in consumer.refused_topics
            and not is_queue(stream)
            and consumer.name not in self._streams.declared.get(stream, {})
        ]
        if missing:
            self._context.store.groups.save(connection, missing)
            self._streams.load_groups(connection)


def propose_namespace(store: Store, connection: Connection, transport: Router, name: str) -> Namespace:
    """Return the namespace that an unnamed outbox would get with this name. Read-only.

    It keeps the unnamed streams that it has used. Their entries and consumers therefore need not move.
    """
    identity = store.epochs.identity(connection)
    consumed = {group.stream for group in store.groups.all(connection)}
    published = {head.stream for head in store.batches.heads(connection)}
    streams = sorted({*consumed, *published, *_described_streams(store, connection, transport)})
    used = set[str]()
    foreign = set[str]()
    for stream, reply in transport.owners(streams).items():
        owner = or_raise(reply)
        if owner and owner != identity:
            foreign.add(topic_of(stream))
        elif owner or stream in consumed:
            used.add(topic_of(stream))
    return Namespace(name, frozenset(used - foreign))


def _described_streams(store: Store, connection: Connection, transport: Router) -> list[str]:
    """Return the streams that this database's relays may have claimed for its recorded tables.

    Databases from one template share an identity, so only the publisher lease shows which of them made a claim.
    """
    topics = recorded_topics(connection, store.schema)
    if not topics:
        return []
    lease = None
    with suppress(AccessDenied):  # such a relay publishes without a lease
        _, lease = transport.leases.read(store.epochs.identity(connection))
    if lease is None or lease.origin != store.leases.database(connection).origin:
        return []
    return first_streams(topics)


def assign_name(store: Store, connection: Connection, transport: Router, name: str, force: bool = False) -> Namespace:
    """Claim a name for an unnamed outbox and store it. With `force`, take it from another database.

    Raises:
        SettingsError: Another database has the name, or a concurrent call has stored another one.
    """
    proposed = propose_namespace(store, connection, transport, name)
    identity = store.epochs.identity(connection)
    is_used = store.batches.newest(connection) or proposed.unnamed_topics
    if not is_used:  # databases from one unused template are separate outboxes, not copies
        identity = f"{store.epochs.created_microseconds(connection)}-{store.leases.database(connection).origin}"
    if not transport.outboxes.claim(name, identity, force=force):
        raise name_taken(name)
    store.names.save(connection, proposed, identity)
    return store.names.namespace(connection, name)


def name_taken(name: str) -> SettingsError:
    """Return the error for a name that another outbox has claimed."""
    return SettingsError(
        f"OUTBOX_NAME: the outbox in another database is already named {name!r}, so this one does not publish, and "
        "keeps its events. Give each database its own name. If this database replaces the other, run: outbox new-epoch"
    )
