-- The producer's schema, as `outbox migrate` builds it in an empty database.
--
-- Do not run this file: install and upgrade with the migrations. A test keeps it equal to their result, and
-- CONTRIBUTING.md explains how to change it. outbox.tables.metadata reads its tables and their comments.
-- "public" stands for the schema that was migrated.
--
-- Producers insert events into outbox, in their own transactions. The relay seals the committed events into batches,
-- publishes them to Redis, and tracks each consumer group's progress, which decides what retention may remove.
-- There are no foreign keys, because batches can outlive the partitions that they refer to.
-- No role is granted a table here; see docs/operations/roles.md. The other .sql files continue this one.


-- Events --------------------------------------------------------------------------------------------------------------

-- Recorded events. The table is append-only until retention removes events. SQL producers call the function
-- `outbox_record`. The view `outbox_events` shows payloads as JSON.
--
-- Invariants:
-- * A position is assigned before the commit, so positions do not give commit order. The relay finds new events by xid,
--   which producers must not set.
-- * event_id is not unique: a producer's retry repeats it, and consumers deduplicate.
CREATE TABLE outbox (
    position     bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,  -- sequence number; assigned before commit, so it
                                                                     -- does not give commit order
    xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),  -- ID of the recording transaction, which
                                                                     -- determines the event's window
    event_id     uuid        NOT NULL,  -- assigned once by the producer and reused on retries
    topic        text        NOT NULL,  -- destination topic
    type         text        NOT NULL,  -- event type
    key          text,                  -- entity key; events with the same key are published in commit order
    version      bigint,                -- entity version after the change
    data         bytea       NOT NULL,  -- the payload, as the producer encoded it
    content_type text,                  -- payload media type; NULL: `application/json`
    "time"       timestamptz,           -- time of occurrence; NULL: the timestamp in the ID
    source       text,                  -- producer identifier (CloudEvents)
    headers      jsonb,                 -- JSON object with string values
    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),  -- insertion time
    CONSTRAINT outbox_pkey PRIMARY KEY (position)
) PARTITION BY RANGE (position);

CREATE INDEX outbox_xid ON outbox (xid);

-- Writes never fail for lack of a partition. The relay creates the other partitions in advance.
CREATE TABLE outbox_default PARTITION OF outbox DEFAULT;

-- The rules of outbox.envelope, for producers that bypass the library. They are in a trigger, because PostgreSQL
-- prepares CHECK constraints for every statement, which costs more than the rest of an INSERT.
-- As in a CHECK, a rule holds if its column is NULL.
CREATE FUNCTION outbox_rules() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
DECLARE
    topic text := NEW.topic;
    headers jsonb := NEW.headers;
    names jsonb;
    broken text;
BEGIN
    broken := CASE
        WHEN length(topic) > 200 OR topic !~ '^[A-Za-z0-9][A-Za-z0-9._/-]*$' THEN 'outbox_topic_name'
        WHEN starts_with(topic, 'queue/') AND topic !~ '^queue/[A-Za-z0-9][A-Za-z0-9._-]{0,99}$'
            THEN 'outbox_queue_name'
        WHEN length(NEW.type) NOT BETWEEN 1 AND 200 THEN 'outbox_type_length'
        WHEN length(NEW.key) NOT BETWEEN 1 AND 200 THEN 'outbox_key_length'
        WHEN NEW.version < 0 THEN 'outbox_version_not_negative'
        WHEN NEW.content_type !~ '^[!-~][ -~]{0,199}$' THEN 'outbox_content_type_ascii'
        WHEN length(NEW.source) NOT BETWEEN 1 AND 200 THEN 'outbox_source_length'
    END;
    IF broken IS NULL AND headers IS NOT NULL THEN
        names := jsonb_path_query_array(headers, '$.keyvalue().key', '{}', true);
        broken := CASE
            WHEN NOT (
                jsonb_typeof(headers) = 'object'
                AND NOT jsonb_path_exists(headers, 'strict $.* ? (@.type() != "string")', '{}', true)
                AND NOT jsonb_path_exists(names, '$[*] ? (!(@ like_regex "^[a-z][a-z0-9]*$"))')
                -- jsonb stores the longest key last. A bound in the pattern would make it several times slower.
                AND length(names ->> -1) <= 40
                AND NOT headers ?| ARRAY['id', 'source', 'specversion', 'type', 'subject', 'time', 'datacontenttype',
                                         'dataschema', 'data', 'database64', 'version', 'batch', 'topic']
            ) THEN 'outbox_headers_strings'
            WHEN jsonb_array_length(names) > 32 THEN 'outbox_headers_number'
            WHEN NOT (octet_length(headers::text) <= 70000) THEN 'outbox_headers_size'
        END;
    END IF;
    IF broken IS NULL THEN
        NEW.topic := topic;  -- PostgreSQL would keep an unchanged row in memory until the statement ends
        RETURN NEW;
    END IF;
    RAISE check_violation USING
        MESSAGE = 'the new row breaks the rule ' || broken || ' of the outbox', CONSTRAINT = broken, TABLE = 'outbox';
END
$$;

CREATE TRIGGER outbox_rules BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION outbox_rules();

-- Wakes a sleeping relay at commit. NOTIFY serializes commits, so a producer notifies only if a relay holds or awaits
-- the advisory lock, and then once per transaction. A local setting records that, because a rollback to a savepoint
-- undoes both.
--
-- The notification is a hint, so it must never fail a producer. A full notification queue would fail the commit, and a
-- site may have revoked EXECUTE on these functions. Names are qualified because SET search_path slows every call.
CREATE FUNCTION outbox_wake() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    channel text;
BEGIN
    IF pg_catalog.pg_try_advisory_xact_lock_shared(pg_catalog.hashtextextended(TG_TABLE_SCHEMA, 14)) THEN
        RETURN NULL;
    END IF;
    channel := 'outbox_wake_' || pg_catalog.to_hex(pg_catalog.hashtextextended(TG_TABLE_SCHEMA, 14));
    IF pg_catalog.current_setting('outbox.' || channel, true) = 'notified' THEN
        RETURN NULL;
    END IF;
    IF pg_catalog.pg_notification_queue_usage() < 0.001 THEN
        PERFORM pg_catalog.pg_notify(channel, ''), pg_catalog.set_config('outbox.' || channel, 'notified', true);
    END IF;
    RETURN NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN NULL;
END
$$;

CREATE TRIGGER outbox_wake AFTER INSERT ON outbox FOR EACH STATEMENT EXECUTE FUNCTION outbox_wake();

-- Delayed events, and copies of long-delayed jobs, whose topics start with `queue/`. A producer inserts a delayed event
-- here, and the relay moves it to outbox when it is due. A job's copy lets retention pass its outbox row, and the relay
-- moves it back shortly before it is due.
--
-- Invariant: a queue's progress passes an outstanding job only after its copy is committed.
CREATE TABLE outbox_delayed (
    event_id     uuid        NOT NULL,
    topic        text        NOT NULL,
    type         text        NOT NULL,
    key          text,
    version      bigint,
    data         bytea       NOT NULL,
    content_type text,
    "time"       timestamptz,
    source       text,
    headers      jsonb,
    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when the event or job was recorded
    due_at       timestamptz NOT NULL,  -- its `run_at`
    CONSTRAINT outbox_delayed_pkey PRIMARY KEY (topic, event_id)
);

CREATE INDEX outbox_delayed_due ON outbox_delayed (topic, due_at);

-- When a delayed event can be released. The relay scans from a recent time, so it skips the rows that it has deleted,
-- which remain while an older snapshot is open.
CREATE INDEX outbox_delayed_ready ON outbox_delayed (greatest(due_at, created_at))
    WHERE NOT starts_with(topic, 'queue/');

-- A row that the outbox would refuse must not wait here, because it would hold up its topic's other delayed events.
CREATE TRIGGER outbox_rules BEFORE INSERT ON outbox_delayed FOR EACH ROW EXECUTE FUNCTION outbox_rules();


-- Publishing ----------------------------------------------------------------------------------------------------------

-- A sealed batch consists of the rows visible in snap but not in prev, at positions in (after, last].
--
-- Invariants:
-- * Every read of a batch returns the same rows in the same order, because visibility in a snapshot never changes.
-- * seq has no gaps. The primary key elects the relay: if two seal the same number, one fails.
-- * A batch and its rows in outbox_stream are inserted by one statement.
CREATE TABLE outbox_batch (
    seq       bigint      NOT NULL,  -- batch number; two relays cannot seal the same number
    token     uuid        NOT NULL DEFAULT gen_random_uuid(),  -- distinguishes batches that reuse a number after a
                                                               -- failover or restore
    epoch     integer     NOT NULL,  -- the epoch it was sealed in
    prev      pg_snapshot NOT NULL,  -- snapshot at the start of the window
    snap      pg_snapshot NOT NULL,  -- snapshot at the end of the window
    after     bigint      NOT NULL,  -- lower position bound, exclusive
    last      bigint      NOT NULL,  -- upper position bound, inclusive
    done      boolean     NOT NULL,  -- whether this is the last batch between these snapshots
    events    integer     NOT NULL,  -- number of events
    sealed_at timestamptz NOT NULL DEFAULT clock_timestamp(),  -- time of sealing
    sealed_by xid8,                  -- the sealing transaction, which differs from the row's xmin after a move to
                                     -- another cluster; NULL: sealed before outbox_0007
    CONSTRAINT outbox_batch_pkey PRIMARY KEY (seq),
    CONSTRAINT outbox_batch_not_empty CHECK (events > 0),
    CONSTRAINT outbox_batch_positions CHECK (last > after)
);

-- The batches that contain events for each stream.
CREATE TABLE outbox_stream (
    stream text    NOT NULL,  -- without OUTBOX_KEY_PREFIX
    seq    bigint  NOT NULL,  -- batch number
    lanes  integer NOT NULL,  -- the topic's lane count at the time of sealing
    events integer NOT NULL,  -- how many of the batch's events are in this stream
    CONSTRAINT outbox_stream_pkey PRIMARY KEY (stream, seq),
    CONSTRAINT outbox_stream_lanes CHECK (lanes > 0),
    CONSTRAINT outbox_stream_not_empty CHECK (events > 0)
);

-- Consumer group progress. It determines where republishing of a lost stream starts, and which events retention may
-- drop. Invariant: acked never decreases.
CREATE TABLE outbox_group (
    stream         text        NOT NULL,
    name           text        NOT NULL,  -- the consumer's name
    acked          bigint      NOT NULL DEFAULT 0,  -- the group has acknowledged the stream up to this batch
    acked_at       timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when acked last advanced
    seen_at        timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when the group was last seen in Redis
    backfill_since timestamptz,           -- since when retention has waited for the consumer's pending gap
    declared_at    timestamptz DEFAULT clock_timestamp(),  -- since when events are retained for it; NULL if unknown
    CONSTRAINT outbox_group_pkey PRIMARY KEY (stream, name)
);

-- The streams that the relay has paused. Invariant: writers lock rows in stream order, so relays cannot deadlock.
CREATE TABLE outbox_pause (
    stream text        NOT NULL,
    reason text        NOT NULL,  -- memory (OUTBOX_MAX_MEMORY_SHARE) or length (OUTBOX_MAX_STREAM_LENGTH)
    since  timestamptz NOT NULL DEFAULT clock_timestamp(),  -- start of the pause
    CONSTRAINT outbox_pause_pkey PRIMARY KEY (stream),
    CONSTRAINT outbox_pause_reason CHECK (reason IN ('memory', 'length'))
);


-- Identity: restores, copies and other outboxes -----------------------------------------------------------------------

-- A new epoch begins when the database may have reverted to an earlier state, as in a failover or restore.
CREATE TABLE outbox_epoch (
    epoch     integer     NOT NULL,
    opened_at timestamptz NOT NULL DEFAULT clock_timestamp(),  -- start time
    timeline  integer,  -- PostgreSQL timeline at the start; NULL: not reported by the server
    adopted   boolean     NOT NULL DEFAULT false,  -- whether it began with a move to another cluster
    CONSTRAINT outbox_epoch_pkey PRIMARY KEY (epoch)
);

INSERT INTO outbox_epoch (epoch, timeline)
VALUES (1, ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer);

-- The last renewal of the publisher lease, which distinguishes this database from its copies.
-- There is no initial row, because it would conflict with the copied one in a logical replica.
CREATE TABLE outbox_lease (
    id          boolean NOT NULL DEFAULT true,  -- always true: there is one row
    instance    text    NOT NULL DEFAULT '',  -- server start time and database OID
    origin      text    NOT NULL DEFAULT '',  -- system identifier and database OID
    timeline    integer NOT NULL DEFAULT 0,  -- 0 if the server does not report it
    stamp       bigint  NOT NULL DEFAULT 0,  -- Unix milliseconds by the Redis clock; always increases
    refused_by  text,                        -- digest of the Redis address and key prefix that refused a relay
    refused_at  bigint,                      -- latest time of that conflict, in the unit of stamp
    permanent   boolean NOT NULL DEFAULT false,  -- whether the refusal lasts until `outbox new-epoch`
    conflict_ms bigint  NOT NULL DEFAULT 0,  -- how long the conflict had lasted without a break at refused_at
    CONSTRAINT outbox_lease_pkey PRIMARY KEY (id),
    CONSTRAINT outbox_lease_one_row CHECK (id)
);

-- The value of OUTBOX_NAME at its first use. An unnamed outbox has no row.
CREATE TABLE outbox_name (
    id             boolean NOT NULL DEFAULT true,  -- always true: there is one row
    name           text    NOT NULL,  -- the value of OUTBOX_NAME at its first use
    unnamed_topics text[]  NOT NULL DEFAULT '{}',  -- published before the naming; they keep their unnamed streams
    identity       text    NOT NULL,  -- distinguishes this outbox and its copies from other outboxes
    CONSTRAINT outbox_name_pkey PRIMARY KEY (id),
    CONSTRAINT outbox_name_one_row CHECK (id),
    CONSTRAINT outbox_name_valid CHECK (name ~ '^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$')
);


-- Recording and reading events in SQL ---------------------------------------------------------------------------------

-- Returns the event's ID. A retry must pass the same p_id. The payload limit is here instead of in the trigger,
-- because a Writer has its own.
--
-- This calls none of the other functions, because a producer may have EXECUTE on it alone. A DBA may have made it
-- SECURITY DEFINER, which a migration that replaces it must preserve, as outbox_0016 does.
CREATE FUNCTION outbox_record(
    p_topic text, p_type text, p_payload json, p_key text DEFAULT NULL, p_version bigint DEFAULT NULL,
    p_id uuid DEFAULT NULL, p_headers jsonb DEFAULT NULL, p_source text DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog AS $$
DECLARE
    encoded bytea := convert_to(p_payload::text, 'UTF8');
    -- After the transaction of a SET LOCAL, the setting is empty instead of missing.
    max_bytes bigint := coalesce(
        pg_size_bytes(nullif(current_setting('outbox.max_payload_bytes', true), '')), 1048576);
    microseconds bigint := date_part('epoch', clock_timestamp()) * 1000000;
    new_id uuid := coalesce(p_id, encode(
        int8send(((microseconds / 1000) << 16) + (7 << 12) + (mod(microseconds, 1000) * 4096 / 1000))
        || substring(uuid_send(gen_random_uuid()) FROM 9), 'hex')::uuid);
BEGIN
    IF octet_length(encoded) > max_bytes THEN
        RAISE check_violation USING
            MESSAGE = 'the payload has ' || octet_length(encoded) || ' bytes, '
                || 'more than the limit of ' || max_bytes,
            HINT = 'Record a reference instead, or raise the limit with SET LOCAL outbox.max_payload_bytes.',
            CONSTRAINT = 'outbox_payload_size', TABLE = 'outbox';
    END IF;
    INSERT INTO "public".outbox (event_id, topic, type, key, version, data, headers, source)
    VALUES (new_id, p_topic, p_type, p_key, p_version, encoded, p_headers, p_source)
    RETURNING event_id INTO new_id;
    RETURN new_id;
END
$$;

COMMENT ON FUNCTION outbox_record IS
    'Record an event in the current transaction: topic, type, JSON payload, key, version, id (default: a new UUIDv7), '
    'headers (an object of strings), source. Change the business rows first, so that their locks order events of one '
    'key.';

-- Invalid JSON appears as NULL instead of failing the query.
CREATE FUNCTION outbox_json(data bytea, content_type text) RETURNS json
LANGUAGE plpgsql STABLE SET search_path = pg_catalog AS $$
BEGIN
    IF content_type IS NULL OR content_type ~* '^\s*(application/json|[^;]*\+json)\s*(;|$)' THEN
        RETURN convert_from(data, 'UTF8')::json;
    END IF;
    RETURN NULL;
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN NULL;
END
$$;

CREATE VIEW outbox_events AS
SELECT position, event_id, topic, type, key, version, outbox_json(data, content_type) AS payload,
       coalesce(content_type, 'application/json') AS content_type, octet_length(data) AS payload_bytes,
       "time", source, headers, created_at, xid
FROM outbox;

COMMENT ON VIEW outbox_events IS 'Outbox events with payloads as JSON, or NULL if not JSON.';


-- Revision ------------------------------------------------------------------------------------------------------------

CREATE TABLE outbox_schema_version (
    version_num varchar(32) NOT NULL,
    CONSTRAINT outbox_schema_version_pkc PRIMARY KEY (version_num)
);

INSERT INTO outbox_schema_version VALUES ('outbox_0029');
