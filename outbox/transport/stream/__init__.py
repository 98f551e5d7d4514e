"""Redis streams.

* `transport`: inspection, reading, claiming and acknowledgement.
* `claiming`: claims within a byte limit.
* `backlogs`: the backlog of groups, according to Redis alone.
* `lookup`: read-only searches for entries.
* `lost`: the list of entries whose events PostgreSQL lost.
* `times`: when entries were published.
* `diagnostics` and `probes`: server and permission checks.
* `replies`: reply parsing.
"""

from outbox.transport.stream.transport import StreamTransport

__all__ = ["StreamTransport"]
