"""Job queues on Redis: `transport` runs the Lua scripts, and `codec` converts their arguments and replies."""

from outbox.transport.queue.transport import KEPT, ListTransport

__all__ = ["KEPT", "ListTransport"]
