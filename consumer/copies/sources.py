"""Find every outbox that may publish a topic. A copy's extra rows are known only if there is exactly one."""

from __future__ import annotations

from consumer.copies.state import Copies
from consumer.ledger import Connection
from consumer.ledger.outboxes import KnownOutboxes
from outbox.transport import Transport
from outbox.transport.naming import first_streams
from outbox.transport.redis.outboxes import OutboxRegistry
from outbox.transport.types import or_raise


def active_outboxes(
    connection: Connection, copies: Copies, transport: Transport, registry: OutboxRegistry, topic: str
) -> list[str]:
    """Return the names that Redis or the consumer's database knows, unless they are retired. Either may have lost some.

    Raises:
        TransportError: Redis failed.
    """
    listing = or_raise(registry.listings([topic])[topic])
    known = [each for each in KnownOutboxes(copies.consumer, copies.schema).all(connection) if each.topic == topic]
    states = copies.survey(connection, []).states
    # The consumer's database.
    names = {state.outbox for state in states if state.topic == topic and state.fit.source}
    names |= {each.name for each in known}
    # A retired outbox's description remains.
    names |= listing.recordings.keys()
    names -= {each.name for each in known if each.retired}
    # The registry has the last word, because an outbox can return. Only its streams show the unnamed one.
    if any(transport.info(stream).keep_seconds is not None for stream in first_streams([topic])):
        names.add("")
    names |= listing.registrations.keys()
    names -= {name for name, each in listing.registrations.items() if each.registered_at is None}
    return sorted(names)
