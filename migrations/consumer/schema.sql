-- The consumer's schema, as `consumer migrate` builds it in an empty database.
--
-- Do not run this file: install and upgrade with the migrations. A test keeps it equal to their result, and
-- CONTRIBUTING.md explains how to change it. consumer.tables.metadata reads its tables and their comments.
--
-- An event that a consumer has received has one ledger row, whose outcome says where the rest of its state is.
-- Consumers share the tables, and the column consumer separates their rows.
-- No role is granted a table here; see docs/operations/roles.md.


-- The ledger ----------------------------------------------------------------------------------------------------------

-- The ledger: one row per event and consumer, inserted in the same transaction as the effect.
--
-- It is also known as an inbox, or deduplication table.
--
-- Invariants:
-- * The row is inserted before the effect, in the same transaction. A second transaction for the event waits for the
--   first, and then either finds the row or inserts it.
-- * A transaction with several events inserts their rows in ID order, so overlapping transactions do not deadlock.
-- * A row is retained while its event can be redelivered. Waiting and cancelled rows are never purged.
CREATE TABLE processed_messages (
    consumer     text        NOT NULL,  -- the consumer's name; `once:` and a scope of `first_time`; or `lost:` and the
                                        -- name, for a lost entry
    event_id     uuid        NOT NULL,  -- the event ID; for `first_time`, derived from the key
    outcome      text        NOT NULL DEFAULT 'applied',  -- `applied` (the handler's effect has committed), `stale` (a
                                                          -- superseded version, or a superseded or expired job),
                                                          -- `waiting` (see `message_failures`; it gets another outcome
                                                          -- later), `dead` (see `dead_letters`) or `cancelled` (the job
                                                          -- never runs)
    processed_at timestamptz NOT NULL DEFAULT now(),  -- when the outcome was set
    tenant_digest bigint,               -- for `first_time`, a digest of the caller's tenant; NULL matches every tenant
    CONSTRAINT processed_messages_pkey PRIMARY KEY (consumer, event_id),
    -- In a ledger that had rows when it was upgraded, this constraint can be NOT VALID.
    CONSTRAINT processed_messages_outcome CHECK (outcome IN ('applied', 'stale', 'dead', 'waiting', 'cancelled'))
) PARTITION BY RANGE (event_id);

-- A range of UUIDv7 IDs is a range of time, so workers create partitions in advance and drop the old ones.
-- IDs outside those ranges are stored here.
CREATE TABLE processed_messages_default PARTITION OF processed_messages DEFAULT;

-- Shows whether a partition of old IDs has recently processed rows, without reading it.
CREATE INDEX processed_messages_time ON processed_messages USING brin (processed_at) WITH (autosummarize = on);

-- Each consumer's retention requirements, so that cleanup keeps the rows that any of them needs.
CREATE TABLE consumer_retention (
    consumer          text        NOT NULL,
    topic             text        NOT NULL,
    retention_seconds bigint      NOT NULL,  -- the consumer's configured ledger retention
    outbox_since      timestamptz,           -- recording time of the oldest event in the outbox since begun_at;
                                             -- NULL if unknown
    before_since      timestamptz,           -- outbox_since of the previous period, which lasted at least a day
    begun_at          timestamptz NOT NULL DEFAULT clock_timestamp(),  -- start of the current observation period
    seen_at           timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when the consumer was last active
    has_on_dead       boolean,               -- whether it has an on_dead callback or runs Django's tasks;
                                             -- NULL if unknown
    start_time        timestamptz,           -- with start="latest", its first start on the topic, by the Redis clock
    schedules         jsonb       NOT NULL DEFAULT '{}',  -- the type of every schedule that the consumer has had, with
                                                          -- its definition while it is a schedule of this topic
    handlers          text,                  -- the name of each type's function in the worker that started last, as JSON
    cloned_from       text,                  -- for a clone, the consumer whose rows it received
    cloned_at         timestamptz,           -- when it received them
    cloned_handlers   text,                  -- that consumer's handlers at the time
    CONSTRAINT consumer_retention_pkey PRIMARY KEY (consumer, topic)
);

-- The outboxes that each consumer has found. Ledger retention covers all but the retired ones.
--
-- Invariant: a worker sets identities only while it is NULL. Only an operator replaces it.
CREATE TABLE consumer_outboxes (
    consumer   text    NOT NULL,
    topic      text    NOT NULL,
    outbox     text    NOT NULL,  -- empty for the unnamed outbox
    lanes      integer NOT NULL,  -- the topic's lane count in that outbox
    retired    boolean NOT NULL DEFAULT false,  -- whether it has been retired
    joined     boolean NOT NULL DEFAULT false,  -- whether it appeared after the consumer's first start, which then
                                                -- receives all its events
    identities text[],            -- of the outboxes that may own its streams; NULL until a worker has found one
    refused_at timestamptz,       -- when a worker last refused another owner
    CONSTRAINT consumer_outboxes_pkey PRIMARY KEY (consumer, topic, outbox)
);


-- Failures ------------------------------------------------------------------------------------------------------------

-- Delivered events that are unfinished.
--
-- The column reason says why:
--
--     failed       It waits for a retry.
--     no_handler   No handler accepts its type or payload.
--     no_order     It has a version, and its handler states no order.
--     gap          An earlier version of its key is missing.
--     key_blocked  An earlier event of its key is unfinished.
--     scheduled    It is a periodic job that has not failed.
--
-- Invariants:
-- * The row and a waiting ledger row are written atomically, after which Redis is no longer needed for the event.
-- * The transaction that resolves the event locks this row, which other workers skip, and changes both.
-- * A worker resolves a row only while the row carries its lease token.
CREATE TABLE message_failures (
    id              bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,  -- orders rows with the same due time
    consumer        text        NOT NULL,
    stream          text        NOT NULL,  -- the source stream
    stream_id       text        NOT NULL,  -- the stream entry ID
    topic           text        NOT NULL,
    event_id        uuid,
    type            text,
    key             text,
    version         bigint,
    fields          bytea[]     NOT NULL,  -- the raw entry, as alternating names and values
    reason          text        NOT NULL,
    attempts        integer     NOT NULL DEFAULT 0,
    tries           integer     NOT NULL DEFAULT 0,
    starts          integer     NOT NULL DEFAULT 0,
    lease           uuid,
    next_attempt_at timestamptz DEFAULT clock_timestamp(),  -- when it is due; NULL while its key is blocked or its
                                                            -- handler states no order
    give_up_at      timestamptz,           -- when a parked event is dead-lettered
    past_gap        boolean     NOT NULL DEFAULT false,
    error_class     text,                  -- the last exception's class
    error           text,                  -- the last error, with its location in the handler
    first_failed_at timestamptz NOT NULL DEFAULT clock_timestamp(),  -- time of the first failure
    last_failed_at  timestamptz NOT NULL DEFAULT clock_timestamp(),  -- time of the last failure
    causes          text[],                -- the exceptions that led to error, outermost first, or the payload types
                                           -- that rejected it
    traceback       text,                  -- the traceback of error and its causes
    dead_letter     text,                  -- a dead letter that awaits the on_dead callback, as JSON
    priority        text        NOT NULL DEFAULT 'normal',  -- a job's priority: high, normal or low; normal for an
                                                            -- event
    started_at      timestamptz,           -- when a schedule's run first started; NULL for other events
    due_set_at      timestamptz DEFAULT clock_timestamp(),  -- when next_attempt_at was set; reliable only for a
                                                            -- schedule's run
    CONSTRAINT message_failures_pkey PRIMARY KEY (id),
    CONSTRAINT message_failures_event UNIQUE (consumer, event_id)
);

-- NOT VALID spared the migrations a scan under lock. All rows satisfy these constraints.
ALTER TABLE message_failures
    ADD CONSTRAINT message_failures_reason
        CHECK (reason IN ('no_handler', 'gap', 'failed', 'key_blocked', 'no_order', 'scheduled')) NOT VALID,
    ADD CONSTRAINT message_failures_wait
        CHECK ((reason IN ('failed', 'key_blocked', 'no_order', 'scheduled')) = (give_up_at IS NULL)) NOT VALID,
    ADD CONSTRAINT message_failures_scheduled
        CHECK (next_attempt_at IS NOT NULL OR reason IN ('key_blocked', 'no_order')) NOT VALID,
    ADD CONSTRAINT message_failures_priority
        CHECK (priority IN ('high', 'normal', 'low')) NOT VALID;

COMMENT ON COLUMN message_failures.event_id IS 'The event ID. NULL for a requeued entry that could not be decoded.';
COMMENT ON COLUMN message_failures.attempts IS 'Failures that count towards the attempt limit.';
COMMENT ON COLUMN message_failures.tries IS 'All failures. Determines the backoff delay.';
COMMENT ON COLUMN message_failures.starts IS
    'Starts since the last known outcome. Grows if the event crashes its process.';
COMMENT ON COLUMN message_failures.lease IS
    'The lease token of the worker that is retrying the event, valid until next_attempt_at.';
COMMENT ON COLUMN message_failures.past_gap IS 'Whether an operator allowed the event to skip missing versions.';

CREATE INDEX message_failures_due ON message_failures (consumer, next_attempt_at, id);
CREATE INDEX message_failures_failed ON message_failures (consumer) WHERE reason = 'failed';
CREATE INDEX message_failures_type ON message_failures (consumer, type) WHERE reason = 'no_handler';
CREATE INDEX message_failures_gap ON message_failures (consumer, topic, key, version) WHERE reason = 'gap';

-- The collation separates this index from message_failures_due: a query matches only one of them. Otherwise stale
-- statistics could make a lease filter that index by priority, which reads every due row.
CREATE INDEX message_failures_lease ON message_failures
    (consumer COLLATE "C", ((starts > 0)::integer), priority, next_attempt_at, id)
    WHERE next_attempt_at IS NOT NULL;

-- The runs of each schedule, in the order in which they take turns. A run's ID ends with a digest of its consumer, type
-- and tick, which tells it from an enqueued job of the same type. The collation keeps other indexes from matching.
-- The first condition holds only for jobs, so that no event's payload is read.
CREATE INDEX message_failures_runs ON message_failures (consumer COLLATE "C", type, (lease IS NULL), event_id)
    WHERE stream_id = event_id::text AND cardinality(fields) = 8 AND substr(uuid_send(event_id), 10)
        = substr(sha256(consumer::bytea || ' '::bytea || fields[6] || ' '::bytea || fields[8]), 4, 7);

-- For an operator's search by key, like dead_letters_key and failure_history_key. The hash accepts keys of any length.
-- Blocked events are many, and are left out. The first condition keeps other queries from using the index.
CREATE INDEX message_failures_key ON message_failures (hashtextextended(key, 0))
    WHERE hashtextextended(key, 0) IS NOT NULL AND reason <> 'key_blocked';

-- Events that get no further attempt, with the data needed to inspect and requeue them; see
-- docs/operations/dead-letters.md.
--
-- Invariants:
-- * A dead letter is written together with the event's ledger row, so a failed event is never applied as well.
-- * An undecodable entry has no ledger row. dead_letters_delivery deduplicates it.
-- * A dead letter never expires before its ledger row.
CREATE TABLE dead_letters (
    id              bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,  -- its number, for `consumer dead`
    consumer        text        NOT NULL,  -- the consumer
    stream          text        NOT NULL,  -- the source stream
    stream_id       text        NOT NULL,  -- the stream entry ID
    event_id        uuid,                  -- the event ID; NULL for an undecodable entry
    reason          text        NOT NULL,  -- the reason code
    error           text        NOT NULL,  -- the error message, with the code location of a handler's exception
    fields          bytea[]     NOT NULL,
    attempts        integer     NOT NULL DEFAULT 1,  -- the number of attempts
    created_at      timestamptz NOT NULL DEFAULT now(),  -- when it was dead-lettered
    topic           text,                  -- the event's topic
    type            text,                  -- the event's type
    key             text,                  -- the event's key
    version         bigint,                -- the event's version
    error_class     text,                  -- the exception's class
    first_failed_at timestamptz NOT NULL DEFAULT now(),  -- time of the first failure
    cut             boolean     NOT NULL DEFAULT false,
    causes          text[],                -- the exceptions that led to `error`, outermost first
    traceback       text,                  -- the traceback of `error` and its causes
    CONSTRAINT dead_letters_pkey PRIMARY KEY (id)
);

COMMENT ON COLUMN dead_letters.fields IS 'The raw entry, as alternating names and values.';
COMMENT ON COLUMN dead_letters.cut IS 'Whether fields is truncated, which prevents requeuing.';

-- Events are excluded, because Redis may reuse a stream entry ID after it has lost data.
CREATE UNIQUE INDEX dead_letters_delivery ON dead_letters (consumer, stream, stream_id) WHERE event_id IS NULL;
CREATE INDEX dead_letters_event ON dead_letters (event_id);
CREATE INDEX dead_letters_time ON dead_letters (consumer, created_at);
CREATE INDEX dead_letters_key ON dead_letters (hashtextextended(key, 0));

-- Requeued and discarded dead letters, without payloads. They are retained as long as ledger rows.
CREATE TABLE failure_history (
    id          bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,  -- distinguishes rows with the same time
    consumer    text        NOT NULL,
    event_id    uuid,                  -- NULL for an undecodable entry
    topic       text        NOT NULL,
    key         text,
    reason      text        NOT NULL,  -- the reason code
    attempts    integer     NOT NULL,  -- the number of attempts
    error_class text,                  -- the exception's class
    error       text,                  -- the error message; NULL for a discard
    failed_at   timestamptz NOT NULL,  -- when it was dead-lettered
    action      text        NOT NULL,  -- requeued or discarded
    acted_at    timestamptz NOT NULL DEFAULT now(),  -- time of the action
    CONSTRAINT failure_history_pkey PRIMARY KEY (acted_at, id)
);

CREATE INDEX failure_history_event ON failure_history (event_id);
CREATE INDEX failure_history_time ON failure_history (consumer, failed_at);
CREATE INDEX failure_history_key ON failure_history (hashtextextended(key, 0));

-- The consumers that an operator has paused with `consumer pause`.
CREATE TABLE consumer_pauses (
    consumer  text        NOT NULL,
    paused_at timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when it was paused
    paused_by text,  -- who paused it
    reason    text,  -- why, if the operator said so
    CONSTRAINT consumer_pauses_pkey PRIMARY KEY (consumer)
);


-- Order ---------------------------------------------------------------------------------------------------------------

-- The highest applied version of each key, for handlers with `Order.LATEST` or `Order.NEXT`.
--
-- Invariants:
-- * A version is locked before the handler runs, and advanced in the same transaction as the effect.
-- * Versions are locked in key order, so overlapping transactions do not deadlock. While workers disagree about
--   across_types, a batch that is partly out of order can deadlock, and then runs again.
-- * The columns that describe an event count only while event_version equals version. Earlier releases and operators
--   change version alone.
-- * tenant_digest counts only while tenant_event_id equals event_id. A worker of 0.9.0 changes event_id alone.
CREATE TABLE entity_versions (
    consumer      text        NOT NULL,  -- the consumer
    topic         text        NOT NULL,  -- the topic
    type          text        NOT NULL,  -- the event type; `*` for the version of `across_types`; empty for
                                         -- `Order.NEXT`
    key           text        NOT NULL,  -- the key
    version       bigint,                -- the highest applied version; NULL if none has been applied
    updated_at    timestamptz NOT NULL DEFAULT now(),  -- when the row last changed
    event_id      uuid,                  -- the event that set `version`, provided that `event_version` equals it
    event_version bigint,                -- that event's version
    recorded_at   timestamptz,           -- when that event, or the last with the same state, was recorded, by its
                                         -- producer's clock
    stream_id     text,                  -- the stream entry ID of the event that was recorded at `recorded_at`
    first_version bigint,                -- for `Order.NEXT`, the version since which all were applied or `skipped`
    skipped       int8multirange,        -- for `Order.NEXT`, the versions that an operator skipped
    reused_at     timestamptz,           -- when a reuse that left no dead letter was recorded; a later event clears it
    reused_version bigint,               -- the version of the event that was recorded at `reused_at`
    state_digest  bigint,                -- for `Order.LATEST`, a digest of that event's ID, type, payload and scope
    tenant_digest bigint,                -- a digest of the tenant, provided that `tenant_event_id` equals `event_id`;
                                         -- 0 for an event without a tenant
    tenant_event_id uuid,                -- the `event_id` with which `tenant_digest` was stored
    CONSTRAINT entity_versions_pkey PRIMARY KEY (consumer, topic, type, key)
);

CREATE INDEX entity_versions_reused ON entity_versions (consumer, reused_at) WHERE reused_at IS NOT NULL;

-- The unfinished events of each key, for Order.KEY.
--
-- Invariants:
-- * The transaction that schedules, parks or dead-letters an event appends it here. It keeps its position through
--   retries, dead-lettering and requeuing.
-- * A handler runs only for the first event of a key's backlog, or when that backlog is empty.
-- * The transaction that finishes an event removes it, and makes the next one due.
CREATE TABLE consumer_key_backlog (
    consumer text   NOT NULL,
    topic    text   NOT NULL,
    key      text   NOT NULL,
    position bigint NOT NULL GENERATED ALWAYS AS IDENTITY,  -- orders the events of a key
    event_id uuid   NOT NULL,  -- an event in message_failures or dead_letters
    CONSTRAINT consumer_key_backlog_pkey PRIMARY KEY (consumer, topic, key, position),
    CONSTRAINT consumer_key_backlog_event UNIQUE (event_id, consumer)
);

-- The leases of the workers that run Order.KEY handlers. The free space keeps their renewals on the same page.
CREATE TABLE consumer_workers (
    consumer   text        NOT NULL,
    token      uuid        NOT NULL,  -- identifies one run of a worker
    name       text        NOT NULL,  -- its name in the consumer group
    lanes      text[]      NOT NULL,  -- the streams that it can own
    expires_at timestamptz NOT NULL,  -- when its lease ends unless it is renewed, by PostgreSQL's clock
    CONSTRAINT consumer_workers_pkey PRIMARY KEY (consumer, token)
) WITH (fillfactor = 50);

-- The worker that reads each lane, for consumers with Order.KEY handlers.
--
-- Invariant: a lane has at most one owner, and is free once the owner's lease has expired or is deleted.
CREATE TABLE consumer_lanes (
    consumer text NOT NULL,
    stream   text NOT NULL,  -- the lane's stream
    owner    uuid NOT NULL,  -- a token in consumer_workers
    CONSTRAINT consumer_lanes_pkey PRIMARY KEY (consumer, stream)
);


-- Kept copies ---------------------------------------------------------------------------------------------------------

-- The state of each kept copy, per outbox that records its source. Its rows' versions are in entity_versions.
--
-- Invariants:
-- * resync advances in the transaction that applies the entries, and only from the value that its runner last stored.
-- * A column is listed in complete from the start of the resync that fills it, until a write leaves it out.
-- * A missing row is harmless: the copy is then filled again.
CREATE TABLE consumer_copies (
    consumer      text    NOT NULL,
    topic         text    NOT NULL,  -- the topic of the copy's source
    outbox        text    NOT NULL,  -- empty for the unnamed outbox, and while no outbox is known
    fit           jsonb   NOT NULL,  -- the table, its fields and the relay's description of the source
    complete      text[]  NOT NULL DEFAULT '{}',  -- the columns that need no filling
    floor         bigint  NOT NULL DEFAULT 0,  -- a snapshot has superseded the events with lower versions
    resync        jsonb,             -- the resync in progress
    begun_at      timestamptz,       -- when the latest resync chose its snapshot, or else when the row was inserted
    claimed_until timestamptz,       -- when another process may take it over
    outcome       jsonb,             -- of the last resync that finished
    compared_at   timestamptz,       -- when it finished
    failing_since timestamptz,       -- the first of the consecutive resyncs that could not store a row
    CONSTRAINT consumer_copies_pkey PRIMARY KEY (consumer, topic, outbox)
);

-- Returns a value of a copy's primary key as JSON. The settings make that independent of the session.
CREATE FUNCTION _consumer_key(anyelement) RETURNS json LANGUAGE sql STABLE
SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
SET extra_float_digits = 1 SET bytea_output = 'hex' AS $$
    SELECT pg_catalog.to_json($1)
$$;

-- Default privileges may withhold EXECUTE.
GRANT EXECUTE ON FUNCTION _consumer_key TO PUBLIC;


-- Restores and copies -------------------------------------------------------------------------------------------------

-- Checkpoints that Redis also stores. A database that lacks one was restored or is a copy.
-- The free space keeps the frequent updates on the same page.
--
-- Invariant: a writer's seq only grows, and only in a database that has the writer's previous checkpoint.
CREATE TABLE consumer_checkpoints (
    consumer       text        NOT NULL,
    writer         uuid        NOT NULL,  -- identifies a sequence of one worker's checkpoints
    seq            bigint      NOT NULL,  -- advanced before each acknowledgement
    updated_at     timestamptz NOT NULL DEFAULT now(),  -- when the row last changed
    newest_batches jsonb       NOT NULL DEFAULT '{}',  -- per topic and outbox, the newest batch that it covers
    server         text,                  -- where it was last committed
    CONSTRAINT consumer_checkpoints_pkey PRIMARY KEY (consumer, writer)
) WITH (fillfactor = 50);

-- Each consumer's position in each stream, from which a restored database is backfilled.
--
-- Invariants:
-- * A position is stored only in a database that has the checkpoint committed after the position was verified.
-- * A stream's position is not past its pending gap.
CREATE TABLE consumer_positions (
    consumer      text        NOT NULL,
    stream        text        NOT NULL,
    position      text,         -- number and label of the batch through which this database is complete
    refused_since timestamptz,  -- start of the conflict in which this database is refused as a copy
    refused_until timestamptz,  -- when it was last refused
    updated_at    timestamptz NOT NULL DEFAULT now(),  -- its last check without a gap
    start         text,         -- a position after any skipped or dismissed events; empty while unknown
    acknowledged  text,         -- the group's position, which also advances while a gap is pending
    CONSTRAINT consumer_positions_pkey PRIMARY KEY (consumer, stream)
);

-- Ranges of a stream that the consumer group will not deliver, and that this database may lack. A pending gap is being
-- backfilled, a skipped one predates the consumer's first start, and an expired one is beyond the outbox's retention.
-- See docs/operations/replay.md.
--
-- Invariant: every change of a range replaces request, and is conditional on its old value. A reply from the relay
-- therefore takes effect at most once, and never on a gap that was reopened since.
CREATE TABLE consumer_gaps (
    consumer       text        NOT NULL,
    stream         text        NOT NULL,
    state          text        NOT NULL,  -- pending (being backfilled), skipped or expired
    cause          text        NOT NULL,  -- restored, unverified or late
    after          text,                  -- the position before the gap; NULL for the beginning
    through        bigint,                -- the last batch of the gap, once known
    remainder      integer     NOT NULL DEFAULT 0,  -- events at the end of that batch that were not skipped
    request        uuid        NOT NULL DEFAULT gen_random_uuid(),  -- the backfill request
    events         bigint,                -- events in the range; NULL until the relay has counted them
    sample         uuid[]      NOT NULL DEFAULT '{}',  -- some skipped events, or the missing jobs in the current page
    retained_since timestamptz,           -- for an expired gap, the recording time of the oldest event in the outbox
    opened_at      timestamptz NOT NULL DEFAULT now(),  -- when the gap was detected
    progress_at    timestamptz,           -- when the backfill last advanced
    newest_batch   bigint,                -- the stream's value in newest_batches when the gap was detected
    CONSTRAINT consumer_gaps_pkey PRIMARY KEY (consumer, stream, state),
    CONSTRAINT consumer_gaps_state CHECK (state IN ('pending', 'skipped', 'expired')),
    CONSTRAINT consumer_gaps_cause CHECK (cause IN ('restored', 'unverified', 'late'))
);


-- Jobs ----------------------------------------------------------------------------------------------------------------

-- The progress of each periodic job's schedule.
--
-- Invariants:
-- * A tick becomes a job only if it is after checked_until or in a skipped period, and the statement that inserts the
--   job ends that. checked_until never moves back. A tick therefore becomes a job at most once, whatever the clock
--   does, and even after its ledger row has expired.
-- * A statement inserts at most one job, and only after the previous one has finished, so runs do not overlap.
CREATE TABLE consumer_schedules (
    consumer      text        NOT NULL,
    type          text        NOT NULL,  -- the job type
    definition    text        NOT NULL,  -- the cron expression and time zone, or the interval; empty if removed
    checked_until timestamptz NOT NULL,  -- ticks up to this time have become jobs or were skipped
    next_tick     timestamptz NOT NULL,  -- the next tick that is to become a job
    last_tick     timestamptz,           -- the latest tick that became a job, or when an operator added a run
    last_job_id   uuid,                  -- the ID of that job
    topic         text,                  -- of its queue; NULL if unknown
    skipped       jsonb       NOT NULL DEFAULT '[]',  -- periods before checked_until in which no tick has become a job
    CONSTRAINT consumer_schedules_pkey PRIMARY KEY (consumer, type)
);

-- The calls of tasks with unique, kept until their jobs are due and finished. A producer inserts a waiting row together
-- with the job. Starting the call adds a started row and keeps the first.
--
-- Invariants:
-- * A call that has run_at or has started is replaced once a later call of its key has committed, however that ends.
-- * A call supersedes others only until it starts, in a statement that sees both. The call that runs therefore starts
--   after every call that it replaces has committed.
-- * Producers only insert, and their rows never conflict, so they wait for nobody.
CREATE TABLE consumer_unique_calls (
    consumer   text        NOT NULL,
    job_id     uuid        NOT NULL,
    position   bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,  -- orders the calls of a key
    type       text        NOT NULL,  -- the job type
    key        text        NOT NULL,  -- the value of unique
    run_at     timestamptz,           -- when the job is due; NULL for at once
    expires_at timestamptz,           -- when the job expires; NULL for never
    state      text        NOT NULL DEFAULT 'waiting',  -- waiting or superseded; a call that starts gets a second row,
                                                        -- with started
    CONSTRAINT consumer_unique_calls_pkey PRIMARY KEY (consumer, job_id, position),
    CONSTRAINT consumer_unique_calls_state CHECK (state IN ('waiting', 'started', 'superseded'))
);

CREATE INDEX consumer_unique_calls_waiting ON consumer_unique_calls (consumer, type, key, position)
    WHERE state = 'waiting';


-- Revision ------------------------------------------------------------------------------------------------------------

CREATE TABLE consumer_schema_version (
    version_num varchar(32) NOT NULL,
    CONSTRAINT consumer_schema_version_pkc PRIMARY KEY (version_num)
);

INSERT INTO consumer_schema_version VALUES ('consumer_0029');
