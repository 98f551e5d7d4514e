"""A `Router` around a test's own `StreamTransport`, because the relay and the worker need one."""

from outbox.transport import ListTransport, Router, StreamTransport


def routed(streams: StreamTransport) -> Router:
    return Router(streams, ListTransport(streams.servers, streams.prefix))
