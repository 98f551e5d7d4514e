"""Operations that write. Those that only read are in `outbox.diagnostics`, and are exported here as released.

- `admin`: dropping a consumer group, starting a new epoch, and taking over the streams of a dropped database.
- `retirement`: retiring an outbox.
- `replay`: republishing retained events.
- `record_rows`: recording a table's existing rows, at the pace of the topic's consumers.
"""

from outbox.diagnostics.connections import opened
from outbox.diagnostics.models import (
    FailureCounts,
    GroupStatus,
    Overview,
    QueueStatus,
    ReplayStreamStatus,
    Status,
    StreamStatus,
)
from outbox.diagnostics.monitoring import detailed_overview, failure_counts, overview, queues, redis_memory, status
from outbox.operations.admin import drop_group, new_epoch

__all__ = [
    "FailureCounts",
    "GroupStatus",
    "Overview",
    "QueueStatus",
    "ReplayStreamStatus",
    "Status",
    "StreamStatus",
    "detailed_overview",
    "drop_group",
    "failure_counts",
    "new_epoch",
    "opened",
    "overview",
    "queues",
    "redis_memory",
    "status",
]
