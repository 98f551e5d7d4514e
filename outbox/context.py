"""Pass values, such as a tenant or a correlation ID, from a request to every handler and task that follows from it."""

from outbox.envelope.context import bind, bind_request, get

__all__ = ["bind", "bind_request", "get"]
