"""Redis streams: `transport` sends commands, `replies` parses results, and `probes` lists permission tests."""

from outbox.transport.stream import probes, replies
from outbox.transport.stream.transport import StreamTransport

__all__ = ["StreamTransport"]

_PROBES, _name_of = probes.PROBES, probes.command_name  # TRANSITION: use outbox.transport.stream.probes
_deliveries = replies.parse_deliveries  # TRANSITION: use outbox.transport.stream.replies
