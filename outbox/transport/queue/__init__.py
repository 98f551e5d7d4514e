"""Job queues on Redis: `transport` runs the scripts, `codec` converts their data, and `listeners` wakes workers."""

from outbox.transport.queue.transport import KEPT, ListTransport

__all__ = ["KEPT", "ListTransport"]
