"""Job queues on Redis.

* `transport`: the public interface, submission, acknowledgement, job lookup and cancellation.
* `bulk`: listing by type and cancellation of many jobs.
* `claims`: renewal, release, takeover and expiry of claims.
* `delays`: support for the relay's copies of long-delayed jobs.
* `reader` and `listeners`: blocking reads and their notifications.
* `registry`: queue discovery.
* `scripts` and `codec`: the Lua scripts, their arguments and their replies.
"""

from outbox.transport.queue.transport import KEPT, ListTransport

__all__ = ["KEPT", "ListTransport"]
