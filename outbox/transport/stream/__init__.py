"""Redis streams: `transport` sends commands, `replies` parses results, and `probes` lists permission tests."""

from outbox.transport.stream.transport import StreamTransport

__all__ = ["StreamTransport"]
