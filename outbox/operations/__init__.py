"""Operations for administrators and monitoring.

- `models`: result types. Their field names are the keys of the JSON output.
- `connections`: connections and timeouts for one operation.
- `stream_status`: the status of streams, consumer groups and replay streams.
- `foreign_streams`: the status of the streams that the database's consumers read and its outbox does not publish.
- `consumer_status`: consumers' subscriptions and failures.
- `leftovers`: whether a consumer's rows are current, or it now runs with another database.
- `queue_status`: the status of job queues.
- `monitoring`: snapshots that are cheap enough to poll, for metrics and live views.
- `cache`: queries that are refreshed in the background, for metrics and the dashboard.
- `admin`: dropping a consumer group, starting a new epoch, and taking over the streams of a dropped database.
- `retirement`: retiring an outbox.
- `rates`: event rates.
- `states`: each consumer's state and backlog, derived from a status.
- `failures`: when a consumer counts as failing, and descriptions of its failures and pauses.
- `problems`: the current problems, derived from a snapshot.
- `schedules`, `stream_problems`: the problems of periodic jobs, and of paused or unusable streams.
- `losses`: data loss in Redis, and whether everything was republished.
- `trace`, `trace_report`: locating one event, and describing its progress.
- `reported_outcomes`: what became of an event, according to a consumer's report.
- `replay`: republishing retained events.
- `record_rows`: recording a table's existing rows.
"""

from outbox.operations.admin import drop_group, new_epoch
from outbox.operations.connections import opened
from outbox.operations.models import (
    FailureCounts,
    GroupStatus,
    Overview,
    QueueStatus,
    ReplayStreamStatus,
    Status,
    StreamStatus,
)
from outbox.operations.monitoring import detailed_overview, failure_counts, overview, redis_memory
from outbox.operations.queue_status import queues
from outbox.operations.stream_status import status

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
