"""Job queues on Redis.

* `transport`: job transitions, submission and status.
* `reader` and `listeners`: blocking reads and their notifications.
* `registry`: queue discovery.
* `scripts` and `codec`: the Lua scripts, their arguments and their replies.
"""

from outbox.transport.queue.transport import KEPT, ListTransport

__all__ = ["KEPT", "ListTransport"]
