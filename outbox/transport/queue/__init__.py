"""Job queues on Redis.

* `transport`: the public interface, submission and acknowledgement.
* `claims`: renewal, release, takeover and expiry of claims.
* `admin`: job lookup, cancellation and queue status.
* `delays`: support for the relay's copies of long-delayed jobs.
* `reader` and `listeners`: blocking reads and their notifications.
* `registry`: queue discovery.
* `scripts` and `codec`: the Lua scripts, their arguments and their replies.
"""

from outbox.transport.queue.transport import KEPT, ListTransport

__all__ = ["KEPT", "ListTransport"]
