"""SQLAlchemy metadata for querying the consumer's tables. The migrations create them."""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    DateTime,
    Identity,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    PrimaryKeyConstraint,
    Table,
    Text,
    UniqueConstraint,
    Uuid,
    text,
)
from sqlalchemy.dialects.postgresql import ARRAY, INT8MULTIRANGE, JSONB

from outbox.settings import check_schema


@lru_cache(maxsize=256)
def metadata(schema: str = "public") -> MetaData:
    """Return the consumer's tables in `schema`. For Alembic autogenerate, see `outbox.schema.include_object`.

    Raises:
        SettingsError: `schema` is invalid.
    """
    meta = MetaData(schema=check_schema(schema))
    time = DateTime(timezone=True)
    Table(
        "processed_messages",
        meta,
        Column(
            "consumer",
            Text,
            nullable=False,
            doc="the consumer's name; `once:` and a scope of `first_time`; or `lost:` and the name, for a lost entry",
        ),
        Column("event_id", Uuid, nullable=False, doc="the event ID; for `first_time`, derived from the key"),
        Column(
            "outcome",
            Text,
            nullable=False,
            server_default=text("'applied'"),
            doc="`applied`, `stale` (a superseded version, or a superseded or expired job), `waiting` (see "
            "`message_failures`), `dead` (see `dead_letters`) or `cancelled`",
        ),
        Column("processed_at", time, nullable=False, server_default=text("now()"), doc="when the outcome was set"),
        PrimaryKeyConstraint("consumer", "event_id"),
        Index(
            "processed_messages_time",
            "processed_at",
            postgresql_using="brin",
            postgresql_with={"autosummarize": "on"},
        ),
        postgresql_partition_by="RANGE (event_id)",
        info={"doc": "The ledger: one row per event and consumer, inserted in the same transaction as the effect."},
    )
    Table(
        "entity_versions",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("topic", Text, nullable=False, doc="the topic"),
        Column(
            "type",
            Text,
            nullable=False,
            doc="the event type; `*` for the version of `across_types`; empty for `Order.NEXT`",
        ),
        Column("key", Text, nullable=False, doc="the key"),
        Column("version", BigInteger, doc="the highest applied version; NULL if none has been applied"),
        Column("updated_at", time, nullable=False, server_default=text("now()"), doc="when the row last changed"),
        Column("event_id", Uuid, doc="the event that set `version`, provided that `event_version` equals it"),
        Column("event_version", BigInteger, doc="that event's version"),
        Column("recorded_at", time, doc="when that event was recorded, by its producer's clock"),
        Column("stream_id", Text, doc="that event's stream entry ID"),
        Column(
            "first_version", BigInteger, doc="for `Order.NEXT`, the version since which all were applied or `skipped`"
        ),
        Column("skipped", INT8MULTIRANGE, doc="for `Order.NEXT`, the versions that an operator skipped"),
        Column("reused_at", time, doc="when a reuse that left no dead letter was recorded; a later event clears it"),
        Column("reused_version", BigInteger, doc="the version of the event that was recorded at `reused_at`"),
        PrimaryKeyConstraint("consumer", "topic", "type", "key"),
        Index("entity_versions_reused", "consumer", "reused_at", postgresql_where="reused_at IS NOT NULL"),
        info={"doc": "The highest applied version of each key, for ordered handlers."},
    )
    Table(
        "consumer_retention",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("topic", Text, nullable=False, doc="the topic"),
        Column("retention_seconds", BigInteger, nullable=False, doc="the consumer's configured ledger retention"),
        Column(
            "outbox_since",
            time,
            doc="recording time of the oldest event in the outbox since `begun_at`; NULL if unknown",
        ),
        Column("before_since", time, doc="`outbox_since` of the previous period, which lasted at least a day"),
        Column(
            "begun_at",
            time,
            nullable=False,
            server_default=text("clock_timestamp()"),
            doc="start of the current observation period",
        ),
        Column(
            "seen_at",
            time,
            nullable=False,
            server_default=text("clock_timestamp()"),
            doc="when the consumer was last active",
        ),
        Column(
            "has_on_dead",
            Boolean,
            doc="whether the consumer has an `on_dead` callback or runs Django's tasks; NULL if unknown",
        ),
        Column("start_time", time, doc='with `start="latest"`, its first start on the topic, by the Redis clock'),
        PrimaryKeyConstraint("consumer", "topic"),
        info={"doc": "Retention requirements per consumer, so that cleanup keeps rows that any of them needs."},
    )
    Table(
        "dead_letters",
        meta,
        Column("id", BigInteger, Identity(always=True), primary_key=True, doc="its number, for `consumer dead`"),
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("stream", Text, nullable=False, doc="the source stream"),
        Column("stream_id", Text, nullable=False, doc="the stream entry ID"),
        Column("event_id", Uuid, doc="the event ID; NULL for an undecodable entry"),
        Column("reason", Text, nullable=False, doc="the reason code"),
        Column("error", Text, nullable=False, doc="the error message, with the code location of a handler's exception"),
        Column("fields", ARRAY(LargeBinary), nullable=False, doc="the raw entry: alternating names and values"),
        Column("attempts", Integer, nullable=False, server_default=text("1"), doc="the number of attempts"),
        Column("created_at", time, nullable=False, server_default=text("now()"), doc="when it was dead-lettered"),
        Column("topic", Text, doc="the event's topic"),
        Column("type", Text, doc="the event's type"),
        Column("key", Text, doc="the event's key"),
        Column("version", BigInteger, doc="the event's version"),
        Column("error_class", Text, doc="the exception's class"),
        Column("first_failed_at", time, nullable=False, server_default=text("now()"), doc="time of the first failure"),
        Column(
            "cut",
            Boolean,
            nullable=False,
            server_default=text("false"),
            doc="whether `fields` is truncated, which prevents requeuing",
        ),
        Column("causes", ARRAY(Text), doc="the exceptions that led to `error`, outermost first"),
        Column("traceback", Text, doc="the traceback of `error` and its causes"),
        Index(
            "dead_letters_delivery", "consumer", "stream", "stream_id", unique=True, postgresql_where="event_id IS NULL"
        ),
        Index("dead_letters_event", "event_id"),
        Index("dead_letters_key", text("hashtextextended(key, 0::bigint)")),
        Index("dead_letters_time", "consumer", "created_at"),
        info={
            "doc": "Events that get no further attempt, with the data needed to inspect and requeue them; see "
            "docs/operations/dead-letters.md."
        },
    )
    Table(
        "failure_history",
        meta,
        Column("id", BigInteger, Identity(always=True), nullable=False, doc="distinguishes rows with the same time"),
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("event_id", Uuid, doc="the event ID; NULL for an undecodable entry"),
        Column("topic", Text, nullable=False, doc="the event's topic"),
        Column("key", Text, doc="the event's key"),
        Column("reason", Text, nullable=False, doc="the reason code"),
        Column("attempts", Integer, nullable=False, doc="the number of attempts"),
        Column("error_class", Text, doc="the exception's class"),
        Column("error", Text, doc="the error message; NULL for a discard"),
        Column("failed_at", time, nullable=False, doc="when it was dead-lettered"),
        Column("action", Text, nullable=False, doc="`requeued` or `discarded`"),
        Column("acted_at", time, nullable=False, server_default=text("now()"), doc="time of the action"),
        PrimaryKeyConstraint("acted_at", "id"),
        Index("failure_history_event", "event_id"),
        Index("failure_history_key", text("hashtextextended(key, 0::bigint)")),
        Index("failure_history_time", "consumer", "failed_at"),
        info={"doc": "Requeued and discarded dead letters, without payloads. Retained as long as ledger rows."},
    )
    Table(
        "message_failures",
        meta,
        Column("id", BigInteger, Identity(always=True), primary_key=True, doc="orders rows with the same due time"),
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("stream", Text, nullable=False, doc="the source stream"),
        Column("stream_id", Text, nullable=False, doc="the stream entry ID"),
        Column("topic", Text, nullable=False, doc="the event's topic"),
        Column("event_id", Uuid, doc="the event ID; NULL for a requeued undecodable entry"),
        Column("type", Text, doc="the event's type"),
        Column("key", Text, doc="the event's key"),
        Column("version", BigInteger, doc="the event's version"),
        Column("fields", ARRAY(LargeBinary), nullable=False, doc="the raw entry"),
        Column(
            "reason",
            Text,
            nullable=False,
            doc="`failed`, `no_handler` (for its type or payload), `gap` (a version before it is missing), "
            "`key_blocked` (an earlier event of its key is unfinished) "
            "or `scheduled` (a periodic job that has not failed)",
        ),
        Column(
            "attempts",
            Integer,
            nullable=False,
            server_default=text("0"),
            doc="failures that count towards the retry limit",
        ),
        Column("tries", Integer, nullable=False, server_default=text("0"), doc="all failures; determines the backoff"),
        Column(
            "starts",
            Integer,
            nullable=False,
            server_default=text("0"),
            doc="starts since the last recorded outcome; detects repeated crashes",
        ),
        Column("lease", Uuid, doc="the lease token, valid until `next_attempt_at`"),
        Column(
            "next_attempt_at",
            time,
            server_default=text("clock_timestamp()"),
            doc="when it is due; NULL while its key is blocked",
        ),
        Column("give_up_at", time, doc="when a parked event is dead-lettered"),
        Column(
            "past_gap",
            Boolean,
            nullable=False,
            server_default=text("false"),
            doc="whether an operator allowed it to skip missing versions",
        ),
        Column("error_class", Text, doc="the last exception's class"),
        Column("error", Text, doc="the last error, with its location in the handler"),
        Column(
            "first_failed_at",
            time,
            nullable=False,
            server_default=text("clock_timestamp()"),
            doc="time of the first failure",
        ),
        Column(
            "last_failed_at",
            time,
            nullable=False,
            server_default=text("clock_timestamp()"),
            doc="time of the last failure",
        ),
        Column(
            "causes",
            ARRAY(Text),
            doc="the exceptions that led to `error`, outermost first, or the payload types that rejected it",
        ),
        Column("traceback", Text, doc="the traceback of `error` and its causes"),
        Column("dead_letter", Text, doc="a dead letter that awaits the `on_dead` callback, as JSON"),
        Column(
            "priority",
            Text,
            nullable=False,
            server_default=text("'normal'"),
            doc="a job's priority: `high`, `normal` or `low`; `normal` for an event",
        ),
        UniqueConstraint("consumer", "event_id", name="message_failures_event"),
        Index("message_failures_due", "consumer", "next_attempt_at", "id"),
        Index(
            "message_failures_key",
            text("hashtextextended(key, 0::bigint)"),
            postgresql_where="hashtextextended(key, 0::bigint) IS NOT NULL AND reason <> 'key_blocked'",
        ),
        Index(
            "message_failures_lease",
            text('consumer COLLATE "C"'),
            text("((starts > 0)::integer)"),
            "priority",
            "next_attempt_at",
            "id",
            postgresql_where="next_attempt_at IS NOT NULL",
        ),
        Index("message_failures_gap", "consumer", "topic", "key", "version", postgresql_where="reason = 'gap'"),
        Index("message_failures_failed", "consumer", postgresql_where="reason = 'failed'"),
        Index("message_failures_type", "consumer", "type", postgresql_where="reason = 'no_handler'"),
        info={"doc": "Delivered events waiting for a retry, a handler, an earlier version or an earlier event."},
    )
    Table(
        "consumer_checkpoints",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("writer", Uuid, nullable=False, doc="identifies a sequence of one worker's checkpoints"),
        Column("seq", BigInteger, nullable=False, doc="advanced before each acknowledgement"),
        Column("updated_at", time, nullable=False, server_default=text("now()"), doc="when the row last changed"),
        Column(
            "newest_batches",
            JSONB,
            nullable=False,
            server_default=text("'{}'::jsonb"),
            doc="per topic and outbox, the newest batch that the checkpoint covers",
        ),
        Column("server", Text, doc="where it was last committed"),
        PrimaryKeyConstraint("consumer", "writer"),
        info={"doc": "Checkpoints that Redis also stores. A database that lacks one was restored or is a copy."},
    )
    Table(
        "consumer_positions",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("stream", Text, nullable=False, doc="the stream"),
        Column("position", Text, doc="number and label of the batch through which this database is complete"),
        Column("refused_since", time, doc="start of the conflict in which this database is refused as a copy"),
        Column("refused_until", time, doc="when it was last refused"),
        Column("updated_at", time, nullable=False, server_default=text("now()"), doc="its last check without a gap"),
        Column("start", Text, doc="a position after any skipped or dismissed events; empty while unknown"),
        Column("acknowledged", Text, doc="the group's position, which also advances while a gap is pending"),
        PrimaryKeyConstraint("consumer", "stream"),
        info={"doc": "Each consumer's position in each stream, from which a restored database is backfilled."},
    )
    Table(
        "consumer_gaps",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("stream", Text, nullable=False, doc="the stream"),
        Column("state", Text, nullable=False, doc="`pending` (being backfilled), `skipped` or `expired`"),
        Column("cause", Text, nullable=False, doc="`restored`, `unverified` or `late`"),
        Column("after", Text, doc="the position before the gap; NULL for the beginning"),
        Column("through", BigInteger, doc="the last batch of the gap, once known"),
        Column(
            "remainder",
            Integer,
            nullable=False,
            server_default=text("0"),
            doc="events at the end of that batch that were not skipped",
        ),
        Column("request", Uuid, nullable=False, server_default=text("gen_random_uuid()"), doc="the backfill request"),
        Column("events", BigInteger, doc="events in the range; NULL until the relay has counted them"),
        Column(
            "sample",
            ARRAY(Uuid),
            nullable=False,
            server_default=text("'{}'"),
            doc="IDs of some skipped events, or of the missing jobs in the current page",
        ),
        Column("retained_since", time, doc="for `expired`, the recording time of the oldest event in the outbox"),
        Column("opened_at", time, nullable=False, server_default=text("now()"), doc="when the gap was detected"),
        Column("progress_at", time, doc="when the backfill last advanced"),
        Column("newest_batch", BigInteger, doc="the stream's value in `newest_batches` when the gap was detected"),
        PrimaryKeyConstraint("consumer", "stream", "state"),
        info={"doc": "Ranges of a stream that this database may lack; see docs/operations/replay.md."},
    )
    Table(
        "consumer_pauses",
        meta,
        Column("consumer", Text, primary_key=True, doc="the consumer"),
        Column("paused_at", time, nullable=False, server_default=text("clock_timestamp()"), doc="when it was paused"),
        Column("paused_by", Text, doc="who paused it"),
        Column("reason", Text, doc="why, if the operator said so"),
        info={"doc": "Consumers that an operator has paused with `consumer pause`."},
    )
    Table(
        "consumer_key_backlog",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("topic", Text, nullable=False, doc="the topic"),
        Column("key", Text, nullable=False, doc="the key"),
        Column("position", BigInteger, Identity(always=True), nullable=False, doc="orders the events of a key"),
        Column("event_id", Uuid, nullable=False, doc="an event in `message_failures` or `dead_letters`"),
        PrimaryKeyConstraint("consumer", "topic", "key", "position"),
        UniqueConstraint("event_id", "consumer", name="consumer_key_backlog_event"),
        info={"doc": "The unfinished events of each `Order.KEY` key, in order. The first blocks the others."},
    )
    Table(
        "consumer_workers",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("token", Uuid, nullable=False, doc="identifies one run of a worker"),
        Column("name", Text, nullable=False, doc="the worker's name in the consumer group"),
        Column("lanes", ARRAY(Text), nullable=False, doc="the streams that it can own"),
        Column("expires_at", time, nullable=False, doc="when its lease ends, unless it is renewed"),
        PrimaryKeyConstraint("consumer", "token"),
        info={"doc": "The leases of the workers that run `Order.KEY` handlers."},
    )
    Table(
        "consumer_lanes",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("stream", Text, nullable=False, doc="the lane's stream"),
        Column(
            "owner", Uuid, nullable=False, doc="a token in `consumer_workers`; the lane is free if that has expired"
        ),
        PrimaryKeyConstraint("consumer", "stream"),
        info={"doc": "The worker that reads each lane, for consumers with `Order.KEY` handlers."},
    )
    Table(
        "consumer_outboxes",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("topic", Text, nullable=False, doc="the topic"),
        Column("outbox", Text, nullable=False, doc="the outbox's name; empty for the unnamed outbox"),
        Column("lanes", Integer, nullable=False, doc="the topic's lane count in that outbox"),
        Column("retired", Boolean, nullable=False, server_default=text("false"), doc="whether it has been retired"),
        Column(
            "joined",
            Boolean,
            nullable=False,
            server_default=text("false"),
            doc="whether it appeared after the consumer's first start, which then receives all its events",
        ),
        Column("identities", ARRAY(Text), doc="of the outboxes that may own its streams; NULL until one is found"),
        Column("refused_at", time, doc="when a worker last refused another owner"),
        PrimaryKeyConstraint("consumer", "topic", "outbox"),
        info={"doc": "The outboxes that each consumer has found. Ledger retention covers all but the retired ones."},
    )
    Table(
        "consumer_schedules",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("type", Text, nullable=False, doc="the job type"),
        Column(
            "definition",
            Text,
            nullable=False,
            doc="the cron expression and time zone, or the interval; empty if the schedule was removed",
        ),
        Column("checked_until", time, nullable=False, doc="ticks up to this time have become jobs or were skipped"),
        Column("next_tick", time, nullable=False, doc="the first tick after `checked_until`"),
        Column("last_tick", time, doc="the latest tick that became a job, or when an operator added a run"),
        Column("last_job_id", Uuid, doc="the ID of that job"),
        Column("topic", Text, doc="the topic of its queue; NULL if unknown"),
        PrimaryKeyConstraint("consumer", "type"),
        info={"doc": "The progress of each periodic job's schedule."},
    )
    Table(
        "consumer_unique_calls",
        meta,
        Column("consumer", Text, nullable=False, doc="the consumer"),
        Column("job_id", Uuid, nullable=False, doc="the job ID"),
        Column("position", BigInteger, Identity(always=True), nullable=False, doc="orders the calls of a key"),
        Column("type", Text, nullable=False, doc="the job type"),
        Column("key", Text, nullable=False, doc="the value of `unique`"),
        Column("run_at", time, doc="when the job is due; NULL for at once"),
        Column("expires_at", time, doc="when the job expires; NULL for never"),
        Column(
            "state",
            Text,
            nullable=False,
            server_default=text("'waiting'"),
            doc="`waiting` or `superseded`; a call that starts gets a second row, with `started`",
        ),
        PrimaryKeyConstraint("consumer", "job_id", "position"),
        Index(
            "consumer_unique_calls_waiting", "consumer", "type", "key", "position", postgresql_where="state = 'waiting'"
        ),
        info={"doc": "The calls of tasks with `unique`, kept until their jobs are due and finished."},
    )
    Table(
        "consumer_copies",
        meta,
        Column("consumer", Text, primary_key=True, doc="the consumer"),
        Column("topic", Text, primary_key=True, doc="the topic of the copy's source"),
        Column("outbox", Text, primary_key=True, doc="the outbox's name; empty for the unnamed outbox"),
        Column("fit", JSONB, nullable=False, doc="the table, its fields and the description of the source"),
        Column("complete", ARRAY(Text), nullable=False, server_default=text("'{}'"), doc="the filled columns"),
        Column("floor", BigInteger, nullable=False, server_default=text("0"), doc="lower versions are superseded"),
        Column("resync", JSONB, doc="the resync in progress"),
        Column("begun_at", time, doc="when that resync chose its snapshot"),
        Column("claimed_until", time, doc="when another process may take it over"),
        Column("outcome", JSONB, doc="the outcome of the last resync that finished"),
        Column("compared_at", time, doc="when it finished"),
        Column("failing_since", time, doc="the first of the consecutive resyncs that could not store a row"),
        info={"doc": "The state of each kept copy."},
    )
    return meta
