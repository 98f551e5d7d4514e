"""The name, type, labels and help text of every metric. The reference documentation is generated from `METRICS`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a Prometheus metric.

    Attributes:
        unit: Unit of the value. ``other`` aggregates by maximum for ``seconds`` and ``0 or 1``, otherwise by sum.
        exporter: ``relay``, ``consumer``, ``both``, or ``state`` for server state that all relays report.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    unit: str
    exporter: Literal["relay", "consumer", "both", "state"]
    help: str


METRICS: Final = (
    Metric(
        "outbox_relay_sealed_events_total",
        "counter",
        (),
        "events",
        "relay",
        "Events that this relay read from the outbox for publishing.",
    ),
    Metric(
        "outbox_relay_published_events_total",
        "counter",
        ("stream", "kind"),
        "events",
        "relay",
        "Events published. kind is new, or again for catch-up after an outage, Redis data loss or a restart.",
    ),
    Metric(
        "outbox_relay_publish_seconds",
        "histogram",
        (),
        "seconds",
        "relay",
        "Time taken to publish a new batch to a stream.",
    ),
    Metric(
        "outbox_relay_failures_total",
        "counter",
        ("stream", "code"),
        "failures",
        "relay",
        "Publish failures by server error code. stream is empty if a whole iteration failed, as in an outage.",
    ),
    Metric(
        "outbox_relay_standing_by",
        "gauge",
        (),
        "0 or 1",
        "relay",
        "1 if this relay is on standby because another relay is active.",
    ),
    Metric(
        "outbox_relay_trimmed_entries_total",
        "counter",
        ("stream",),
        "entries",
        "relay",
        "Entries trimmed from a stream after every group acknowledged them.",
    ),
    Metric(
        "outbox_relay_lost_events_total",
        "counter",
        ("stream",),
        "events",
        "relay",
        "Published events that PostgreSQL lost in a failover or restore. Increases by 1 if the count is unknown.",
    ),
    Metric(
        "outbox_consumer_deliveries_total",
        "counter",
        ("consumer", "outcome"),
        "deliveries",
        "consumer",
        "Deliveries by outcome: applied, duplicate, stale, ignored, retry, parked, dead or held.",
    ),
    Metric(
        "outbox_consumer_batch_seconds",
        "histogram",
        ("consumer",),
        "seconds",
        "consumer",
        "Time taken to process a batch of deliveries, from the first handler call to the final commit.",
    ),
    Metric(
        "outbox_consumer_handler_seconds",
        "histogram",
        ("consumer", "handler"),
        "seconds",
        "consumer",
        "Duration of handler calls, including their commits. handler is the registered type or the task's name.",
    ),
    Metric(
        "outbox_consumer_handler_failures_total",
        "counter",
        ("consumer", "handler"),
        "calls",
        "consumer",
        "Handler calls that raised an exception other than RetryLater, timed out or failed to commit.",
    ),
    Metric(
        "outbox_consumer_latency_seconds",
        "histogram",
        ("consumer",),
        "seconds",
        "consumer",
        "Time from recording an event, or from its run_at if that is later, to applying it. Subject to clock skew.",
    ),
    Metric(
        "outbox_consumer_claimed_deliveries_total",
        "counter",
        ("consumer",),
        "deliveries",
        "consumer",
        "Deliveries claimed from dead or unresponsive workers.",
    ),
    Metric(
        "outbox_consumer_missing_entries_total",
        "counter",
        ("consumer",),
        "entries",
        "consumer",
        "Entries that an external client deleted before they were processed.",
    ),
    Metric(
        "outbox_consumer_reused_versions_total",
        "counter",
        ("consumer",),
        "events",
        "consumer",
        "Events that showed a reused version, as when a key is deleted and created again.",
    ),
    Metric(
        "outbox_consumer_gaps",
        "gauge",
        ("consumer", "condition"),
        "streams",
        "consumer",
        "Streams with events that the consumer's database may lack. condition is backfilling, stalled,"
        " needs_start, skipped or expired.",
    ),
    Metric(
        "outbox_consumer_operator_pause_seconds",
        "gauge",
        ("consumer",),
        "seconds",
        "consumer",
        "Time since an operator paused the consumer; 0 if it is not paused.",
    ),
    Metric(
        "outbox_consumer_paused",
        "gauge",
        ("consumer", "reason"),
        "0 or 1",
        "consumer",
        "1 while paused. reason is dead_letters (too many recent dead letters; processing stops), waiting (too many"
        " events await a retry; reading stops) or copy (another database consumes the same streams)."
        " The first two may apply to only one copied topic.",
    ),
    Metric(
        "outbox_loop_progress_seconds",
        "gauge",
        ("loop",),
        "seconds",
        "both",
        "Time since the loop last made progress.",
    ),
    Metric(
        "outbox_loop_operation_seconds",
        "gauge",
        ("loop",),
        "seconds",
        "both",
        "Duration of the loop's current long operation, or 0. For a worker, that is its oldest running handler call.",
    ),
    Metric(
        "outbox_loop_stands_still",
        "gauge",
        ("loop",),
        "0 or 1",
        "both",
        "1 if the loop is stalled, which fails /livez. A loop that is retrying during an outage is not stalled.",
    ),
    Metric(
        "outbox_build_info",
        "gauge",
        ("version",),
        "1",
        "both",
        "The running package version.",
    ),
    Metric(
        "outbox_name_info",
        "gauge",
        ("outbox",),
        "1",
        "state",
        "The name of the outbox that this relay's series describe. Absent for an unnamed outbox.",
    ),
    Metric(
        "outbox_identity_info",
        "gauge",
        ("identity",),
        "1",
        "state",
        "The identity of this relay's outbox. It survives failovers and restores, and changes if the tables are"
        " recreated.",
    ),
    Metric(
        "outbox_problems",
        "gauge",
        ("code", "level", "consumer"),
        "problems",
        "both",
        "Problems of outbox status, with its default thresholds; absent if there are none. level is error or warning."
        " A relay reports those of its outbox, and a consumer those that its own tables show.",
    ),
    Metric(
        "outbox_server_up",
        "gauge",
        ("server",),
        "0 or 1",
        "both",
        "1 if the server (postgresql or redis) responded to the last check. Otherwise its gauges are omitted.",
    ),
    Metric(
        "outbox_backlog_events",
        "gauge",
        ("topic",),
        "events",
        "state",
        "Committed events that are not yet published. At most 100,000 that no relay has read are counted.",
    ),
    Metric(
        "outbox_backlog_seconds",
        "gauge",
        ("topic",),
        "seconds",
        "state",
        "Age of the oldest unpublished event.",
    ),
    Metric(
        "outbox_delayed_events",
        "gauge",
        ("topic",),
        "events",
        "state",
        "Events that wait for their run_at. At most 2,000 are counted, in equal shares per topic.",
    ),
    Metric(
        "outbox_stream_entries",
        "gauge",
        ("stream",),
        "entries",
        "state",
        "Entries in a stream, or unfinished jobs in a queue.",
    ),
    Metric(
        "outbox_redis_loss_seconds",
        "gauge",
        ("recovery",),
        "seconds",
        "state",
        "Time since a relay detected that Redis lost data, for 7 days. recovery is complete, unfinished or incomplete.",
    ),
    Metric(
        "outbox_stream_paused",
        "gauge",
        ("stream", "reason"),
        "0 or 1",
        "state",
        "1 while publishing to the stream is paused. reason is length or memory.",
    ),
    Metric(
        "outbox_group_unacknowledged_events",
        "gauge",
        ("topic", "group"),
        "events",
        "state",
        "Events that a consumer has not acknowledged, including unpublished events.",
    ),
    Metric(
        "outbox_group_unacknowledged_seconds",
        "gauge",
        ("topic", "group"),
        "seconds",
        "state",
        "Time since a relay read the oldest unacknowledged event from the outbox. For a queue, time that the oldest"
        " due job has waited for a worker.",
    ),
    Metric(
        "outbox_group_pending_events",
        "gauge",
        ("topic", "group"),
        "events",
        "state",
        "Events delivered to a consumer but not yet acknowledged.",
    ),
    Metric(
        "outbox_group_pending_seconds",
        "gauge",
        ("topic", "group"),
        "seconds",
        "state",
        "Time since the oldest pending event was published, or 0 if none is pending. Not available for queues.",
    ),
    Metric(
        "outbox_dead_letters",
        "gauge",
        ("consumer", "topic"),
        "events",
        "state",
        "Dead letters that have not been requeued or discarded.",
    ),
    Metric(
        "outbox_waiting_events",
        "gauge",
        ("consumer", "topic"),
        "events",
        "state",
        "Events waiting in PostgreSQL for a retry, a handler or an earlier version.",
    ),
    Metric(
        "outbox_queue_jobs",
        "gauge",
        ("queue", "status"),
        "jobs",
        "state",
        "Jobs by status: ready, delayed, running or orphaned (the claim expired and no worker has taken over).",
    ),
    Metric(
        "outbox_queue_ready_seconds",
        "gauge",
        ("queue",),
        "seconds",
        "state",
        "Time that the oldest ready job has waited for a worker.",
    ),
    Metric(
        "outbox_schedule_overdue_seconds",
        "gauge",
        ("consumer", "type"),
        "seconds",
        "state",
        "Time that a schedule's due run has waited for a worker, or 0 if none is waiting or its consumer is paused.",
    ),
    Metric(
        "outbox_copy_filled",
        "gauge",
        ("consumer", "topic", "outbox"),
        "0 or 1",
        "both",
        "1 once a kept copy is filled. outbox is the name of the source's outbox, if it has one.",
    ),
    Metric(
        "outbox_copy_compared_timestamp_seconds",
        "gauge",
        ("consumer", "topic", "outbox"),
        "seconds",
        "both",
        "Unix time at which a kept copy was last compared with its source.",
    ),
    Metric(
        "outbox_copy_wrong_rows",
        "gauge",
        ("consumer", "topic", "outbox", "result"),
        "rows",
        "both",
        "Wrong rows in that comparison. result is missing, different or extra for the rows that it corrected, and"
        " kept, rejected or undone for the others. The rows that a fill writes are not counted.",
    ),
    Metric(
        "outbox_redis_memory_ratio",
        "gauge",
        (),
        "0 to 1",
        "both",
        "Fraction of Redis maxmemory in use, on the fullest node of a cluster. Omitted if no limit is set.",
    ),
    Metric(
        "outbox_oldest_transaction_seconds",
        "gauge",
        (),
        "seconds",
        "state",
        "Age of the database's oldest open transaction. Another role's is timed from the first scrape that saw it, "
        "or from the next event after its first write.",
    ),
    Metric(
        "outbox_table_bytes",
        "gauge",
        ("table",),
        "bytes",
        "state",
        "Size of an outbox or consumer table, including indexes and partitions.",
    ),
    Metric(
        "outbox_relays",
        "gauge",
        (),
        "relays",
        "state",
        "Relays connected to the database. Omitted behind a connection pooler.",
    ),
)
