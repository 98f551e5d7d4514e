-- The producer's schema, as `outbox migrate` builds it in an empty database.
--
-- This file is for reading: install and upgrade with the migrations. A test keeps it equal to their result, and
-- CONTRIBUTING.md explains how to change it. "public" stands for the schema that was migrated.
--
-- Producers insert events into outbox, in their own transactions. The relay seals the committed events into batches,
-- publishes them to Redis, and tracks each consumer group's progress, which decides what retention may remove.
-- There are no foreign keys, because batches can outlive the partitions that they refer to.
-- No role is granted a table here; see docs/operations/roles.md.


-- Events --------------------------------------------------------------------------------------------------------------

-- Invariants:
-- * The table is append-only until retention removes events.
-- * A position is assigned before the commit, so positions do not give commit order. The relay finds new events by xid,
--   which producers must not set.
-- * event_id is not unique: a producer's retry repeats it, and consumers deduplicate.
CREATE TABLE outbox (
    position     bigint      NOT NULL GENERATED ALWAYS AS IDENTITY,
    xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),
    event_id     uuid        NOT NULL,
    topic        text        NOT NULL,
    type         text        NOT NULL,
    key          text,                  -- events with the same key are published in commit order
    version      bigint,                -- the entity's version after the change
    data         bytea       NOT NULL,  -- the payload, as the producer encoded it
    content_type text,                  -- NULL: application/json
    "time"       timestamptz,           -- time of occurrence; NULL: the timestamp in the ID
    source       text,
    headers      jsonb,
    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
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
    broken text;
BEGIN
    broken := CASE
        WHEN length(topic) > 200 OR topic !~ '^[A-Za-z0-9][A-Za-z0-9._/-]*$' THEN 'outbox_topic_name'
        WHEN starts_with(topic, 'queue/') AND topic !~ '^queue/[A-Za-z0-9][A-Za-z0-9._-]{0,99}$' THEN 'outbox_queue_name'
        WHEN length(NEW.type) NOT BETWEEN 1 AND 200 THEN 'outbox_type_length'
        WHEN length(NEW.key) NOT BETWEEN 1 AND 200 THEN 'outbox_key_length'
        WHEN NEW.version < 0 THEN 'outbox_version_not_negative'
        WHEN NEW.content_type !~ '^[!-~][ -~]{0,199}$' THEN 'outbox_content_type_ascii'
        WHEN length(NEW.source) NOT BETWEEN 1 AND 200 THEN 'outbox_source_length'
    END;
    IF broken IS NULL AND headers IS NOT NULL THEN
        broken := CASE
            WHEN NOT (
                jsonb_typeof(headers) = 'object'
                AND NOT jsonb_path_exists(headers, 'strict $.* ? (@.type() != "string")', '{}', true)
                AND NOT jsonb_path_exists(headers, '$.keyvalue() ? (!(@.key like_regex "^[a-z][a-z0-9]{0,39}$"))')
                AND NOT headers ?| ARRAY['id', 'source', 'specversion', 'type', 'subject', 'time', 'datacontenttype', 'dataschema', 'data',
                                         'database64', 'version', 'batch', 'topic']
            ) THEN 'outbox_headers_strings'
            WHEN NOT (jsonb_array_length(jsonb_path_query_array(headers, '$.keyvalue()', '{}', true)) <= 32) THEN 'outbox_headers_number'
            WHEN NOT (octet_length(headers::text) <= 70000) THEN 'outbox_headers_size'
        END;
    END IF;
    IF broken IS NULL THEN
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

-- Copies of long-delayed jobs, which let retention pass their outbox rows. The relay moves each back to outbox shortly
-- before it is due. Invariant: a queue's progress passes an outstanding job only after its copy is committed.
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
    created_at   timestamptz NOT NULL,  -- of the outbox row
    due_at       timestamptz NOT NULL,
    CONSTRAINT outbox_delayed_pkey PRIMARY KEY (topic, event_id)
);

CREATE INDEX outbox_delayed_due ON outbox_delayed (topic, due_at);


-- Publishing ----------------------------------------------------------------------------------------------------------

-- A sealed batch consists of the rows visible in snap but not in prev, at positions in (after, last].
--
-- Invariants:
-- * Every read of a batch returns the same rows in the same order, because visibility in a snapshot never changes.
-- * seq has no gaps. The primary key elects the relay: if two seal the same number, one fails.
-- * A batch and its rows in outbox_stream are inserted by one statement.
CREATE TABLE outbox_batch (
    seq       bigint      NOT NULL,
    token     uuid        NOT NULL DEFAULT gen_random_uuid(),  -- a restored database may reuse a seq
    epoch     integer     NOT NULL,
    prev      pg_snapshot NOT NULL,
    snap      pg_snapshot NOT NULL,
    after     bigint      NOT NULL,
    last      bigint      NOT NULL,
    done      boolean     NOT NULL,  -- whether this is the last batch between these snapshots
    events    integer     NOT NULL,
    sealed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    sealed_by xid8,                  -- differs from the row's xmin after a move to another cluster
    CONSTRAINT outbox_batch_pkey PRIMARY KEY (seq),
    CONSTRAINT outbox_batch_not_empty CHECK (events > 0),
    CONSTRAINT outbox_batch_positions CHECK (last > after)
);

-- The batches that contain events for each stream.
CREATE TABLE outbox_stream (
    stream text    NOT NULL,  -- without OUTBOX_KEY_PREFIX
    seq    bigint  NOT NULL,
    lanes  integer NOT NULL,  -- the topic's lane count at the time of sealing
    events integer NOT NULL,
    CONSTRAINT outbox_stream_pkey PRIMARY KEY (stream, seq),
    CONSTRAINT outbox_stream_lanes CHECK (lanes > 0),
    CONSTRAINT outbox_stream_not_empty CHECK (events > 0)
);

-- Consumer group progress. It determines where republishing of a lost stream starts, and which events retention may
-- drop. Invariant: acked never decreases.
CREATE TABLE outbox_group (
    stream         text        NOT NULL,
    name           text        NOT NULL,            -- the consumer's name
    acked          bigint      NOT NULL DEFAULT 0,  -- the group has acknowledged the stream up to this batch
    acked_at       timestamptz NOT NULL DEFAULT clock_timestamp(),
    seen_at        timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when the group was last seen in Redis
    backfill_since timestamptz,                     -- since when retention has waited for the consumer's pending gap
    declared_at    timestamptz DEFAULT clock_timestamp(),  -- since when events are retained for it; NULL if unknown
    CONSTRAINT outbox_group_pkey PRIMARY KEY (stream, name)
);

-- The streams that the relay has paused. Invariant: writers lock rows in stream order, so relays cannot deadlock.
CREATE TABLE outbox_pause (
    stream text        NOT NULL,
    reason text        NOT NULL,
    since  timestamptz NOT NULL DEFAULT clock_timestamp(),
    CONSTRAINT outbox_pause_pkey PRIMARY KEY (stream),
    CONSTRAINT outbox_pause_reason CHECK (reason IN ('memory', 'length'))
);


-- Identity: restores, copies and other outboxes -----------------------------------------------------------------------

-- A new epoch begins when the database may have reverted to an earlier state, as in a failover or restore.
CREATE TABLE outbox_epoch (
    epoch     integer     NOT NULL,
    opened_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    timeline  integer,                             -- NULL if the server does not report it
    adopted   boolean     NOT NULL DEFAULT false,  -- whether it began with a move to another cluster
    CONSTRAINT outbox_epoch_pkey PRIMARY KEY (epoch)
);

INSERT INTO outbox_epoch (epoch, timeline)
VALUES (1, ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer);

-- The last renewal of the publisher lease, which distinguishes this database from its copies.
-- There is no initial row, because it would conflict with the copied one in a logical replica.
CREATE TABLE outbox_lease (
    id          boolean NOT NULL DEFAULT true,
    instance    text    NOT NULL DEFAULT '',     -- server start time and database OID
    origin      text    NOT NULL DEFAULT '',     -- system identifier and database OID
    timeline    integer NOT NULL DEFAULT 0,      -- 0 if the server does not report it
    stamp       bigint  NOT NULL DEFAULT 0,      -- Unix milliseconds by the Redis clock; always increases
    refused_by  text,                            -- digest of the Redis address and key prefix that refused a relay
    refused_at  bigint,                          -- latest time of that conflict, in the unit of stamp
    permanent   boolean NOT NULL DEFAULT false,  -- whether the refusal lasts until `outbox new-epoch`
    conflict_ms bigint  NOT NULL DEFAULT 0,      -- how long the conflict had lasted without a break at refused_at
    CONSTRAINT outbox_lease_pkey PRIMARY KEY (id),
    CONSTRAINT outbox_lease_one_row CHECK (id)
);

-- The value of OUTBOX_NAME at its first use. An unnamed outbox has no row.
CREATE TABLE outbox_name (
    id             boolean NOT NULL DEFAULT true,
    name           text    NOT NULL,
    unnamed_topics text[]  NOT NULL DEFAULT '{}',  -- published before the naming; they keep their unnamed streams
    identity       text    NOT NULL,               -- distinguishes this outbox and its copies from other outboxes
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


-- Recorded tables: starting and stopping ------------------------------------------------------------------------------

-- The catalog is the only registry, so every kind of dump keeps it. A recorded table has these objects:
--
-- * Three functions that are overloaded by its row type: a row's key, its payload, and the payload of the current row
--   with that key. Their SQL-standard bodies follow renamed columns, and make PostgreSQL refuse the changes that would
--   break them. That error can show only a function's name, so the names contain the remedy.
-- * A trigger function, _outbox_changes_N, which runs as the role that started the recording. It survives a CASCADE, so
--   the missing trigger can be reported. Its comment names the table.
-- * The row trigger outbox_changes, which a CASCADE drops together with the three functions.
-- * The trigger outbox_truncate, and outbox_truncate_partition on each partition that existed at the time.
CREATE FUNCTION outbox_record_changes(p_table regclass, p_topic text, p_type text, p_columns text[])
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF num_nulls(p_table, p_topic, p_type, p_columns) > 0 THEN
        RAISE null_value_not_allowed USING MESSAGE = 'the table, topic, type and columns must not be NULL';
    END IF;
    PERFORM "public".outbox_stop_recording(p_table);
    PERFORM "public"._outbox_check_table(p_table, p_topic, p_type);
    PERFORM "public"._outbox_create_payload(p_table, p_columns);
    PERFORM "public"._outbox_create_key_and_lookup(p_table);
    PERFORM "public"._outbox_create_triggers(p_table, p_topic, p_type);
END
$$;

COMMENT ON FUNCTION outbox_record_changes IS
    'Record each change of a table as a versioned event, TYPE.saved or TYPE.deleted: table, topic, type, and the '
    'columns of the payload. Another call replaces them. Record the existing rows with `outbox record-rows`.';

-- With this search path, a regclass is printed with its schema, as in the trigger function's comment.
CREATE FUNCTION outbox_stop_recording(p_table regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    recorder regprocedure;
    owner regrole;
BEGIN
    FOR recorder, owner IN
        SELECT oid, proowner FROM pg_proc p
        WHERE pronamespace = '"public"'::regnamespace AND starts_with(proname, '_outbox_changes_') AND coalesce(
            (SELECT bool_or(tgrelid = p_table AND tgparentid = 0) FROM pg_trigger
             WHERE tgfoid = p.oid AND tgname IN ('outbox_changes', 'outbox_truncate')),
            obj_description(oid, 'pg_proc') = p_table::text)
    LOOP
        IF NOT pg_has_role(owner, 'USAGE') THEN
            RAISE insufficient_privilege USING MESSAGE = format(
                'role %s started recording table %s, so only that role can stop or change it', owner, p_table);
        END IF;
        -- Writers lock a table before its partitions. The DROP would take the opposite order.
        EXECUTE format('LOCK TABLE %s', p_table);
        EXECUTE format('DROP FUNCTION %s CASCADE', recorder);  -- with its triggers
    END LOOP;
    EXECUTE format('DROP FUNCTION IF EXISTS "public"._outbox_current__call_outbox_stop_recording_first(%1$s), "public"._outbox_key__call_outbox_stop_recording_first(%1$s), "public"._outbox_payload__call_outbox_stop_recording_first(%1$s)', p_table);
END
$$;

COMMENT ON FUNCTION outbox_stop_recording IS 'Undo outbox_record_changes, if it was called for this table.';

-- Raises the errors that would otherwise reach the application's next write, or make a copy wrong.
CREATE FUNCTION _outbox_check_table(p_table regclass, p_topic text, p_type text)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    relation pg_class := (SELECT c FROM pg_class c WHERE oid = p_table);
    same_topic regclass := (
        SELECT min(tgrelid) FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
        WHERE pronamespace = '"public"'::regnamespace AND tgname = 'outbox_changes' AND tgparentid = 0
            AND (SELECT topic FROM "public"._outbox_definition(tgrelid)) = p_topic);
    reason text := CASE
        WHEN relation.relkind NOT IN ('r', 'p') THEN 'it is not a table'
        WHEN relation.relispartition THEN
            format('it is a partition; record %s instead', pg_partition_root(p_table))
        WHEN relation.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = p_table) THEN
            'other tables inherit from it, and their changes do not fire its triggers'
        WHEN relation.relpersistence <> 'p' THEN 'it is temporary or unlogged, so its rows can vanish unrecorded'
        WHEN NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = p_table AND contype = 'p') THEN
            'it has no primary key'
        WHEN NOT pg_has_role(relation.relowner, 'USAGE') THEN format('role %I does not own it', current_user)
        WHEN row_security_active(p_table) THEN format(
            'row-level security hides rows from role %I; use a role that has BYPASSRLS', current_user)
        WHEN length(p_topic) > 200 OR p_topic !~ '^[A-Za-z0-9][A-Za-z0-9._/-]*$' THEN format(
            'topic %L must be 1 to 200 letters, digits and ._/- and begin with a letter or digit', p_topic)
        WHEN starts_with(p_topic, 'queue/') THEN format('topic %L is a job queue', p_topic)
        WHEN same_topic IS NOT NULL THEN format(
            'table %s already uses topic %L, and their keys would collide; choose another topic',
            same_topic, p_topic)
        WHEN length(p_type) NOT BETWEEN 1 AND 192 THEN format('type %L must have 1 to 192 characters', p_type)
        WHEN p_type ~ '[.](saved|deleted)$' THEN format('type %L must omit the suffix, which events add', p_type)
        WHEN NOT has_schema_privilege('"public"'::regnamespace, 'CREATE') THEN format(
            'role %I lacks CREATE on schema "public"', current_user)
    END;
BEGIN
    IF reason IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('cannot record table %s: %s', p_table, reason);
    END IF;
    BEGIN
        PERFORM "public".outbox_record(p_topic, p_type, '{}', 'trial', "public"._outbox_next_version());
        RAISE no_data_found;  -- rolls the event back
    EXCEPTION
        WHEN no_data_found THEN
            RETURN;
        WHEN insufficient_privilege THEN
            RAISE insufficient_privilege USING MESSAGE = format(
                'cannot record table %s: role %I cannot record events (%s); grant it the role outbox_writer',
                p_table, current_user, SQLERRM);
    END;
END
$$;

-- Returns an expression for the JSON text of a column of the row r. Decimals become strings, because a JSON parser
-- would round them to floats.
CREATE FUNCTION _outbox_column_json(p_table regclass, p_column text)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    attribute pg_attribute;
    base pg_type;
    brackets text := '';
    casts text := '';
BEGIN
    SELECT * INTO attribute FROM pg_attribute
    WHERE attrelid = p_table AND attname = p_column AND attnum > 0 AND NOT attisdropped;
    IF NOT FOUND THEN
        RAISE undefined_column USING MESSAGE = format('table %s has no column %L', p_table, p_column);
    END IF;
    IF attribute.attgenerated = 'v' THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'cannot record the virtual column %L, which triggers cannot read; make it STORED', p_column);
    END IF;
    SELECT * INTO base FROM pg_type WHERE oid = attribute.atttypid;
    WHILE base.typtype = 'd' OR base.typelem <> 0 LOOP
        IF base.typtype = 'd' THEN
            SELECT * INTO base FROM pg_type WHERE oid = base.typbasetype;
        ELSE
            brackets := '[]';
            SELECT * INTO base FROM pg_type WHERE oid = base.typelem;
        END IF;
    END LOOP;
    IF base.oid IN ('numeric'::regtype, 'money'::regtype) THEN
        casts := format('::numeric%1$s::text%1$s', brackets);
    END IF;
    RETURN format('coalesce(to_json(r.%I%s)::text, %L)', p_column, casts, 'null');
END
$$;

-- The functions that the next two create have no settings, so that the planner inlines them into cached plans.
CREATE FUNCTION _outbox_create_payload(p_table regclass, p_columns text[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    listed text;
    parts text[];
    names text[] := '{}';
    fields text[] := '{}';
BEGIN
    FOREACH listed IN ARRAY p_columns LOOP
        parts := regexp_match(listed, '^(.+) [Aa][Ss] (.+)$');
        IF parts IS NULL OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = p_table AND attname = listed) THEN
            parts := ARRAY[listed, listed];
        END IF;
        IF parts[2] = ANY (names) THEN
            RAISE duplicate_column USING MESSAGE = format('the field %L is listed twice', parts[2]);
        END IF;
        names := names || parts[2];
        fields := fields || format(
            '%L || %s', to_json(parts[2])::text || ':', "public"._outbox_column_json(p_table, parts[1]));
    END LOOP;
    EXECUTE format($payload$
        CREATE FUNCTION "public"._outbox_payload__call_outbox_stop_recording_first(r %1$s) RETURNS text STABLE
        RETURN '{' || array_to_string(ARRAY[%2$s]::text[], ',') || '}';
        GRANT EXECUTE ON FUNCTION "public"._outbox_payload__call_outbox_stop_recording_first(%1$s) TO PUBLIC
    $payload$, p_table, array_to_string(fields, ', '));
END
$$;

CREATE FUNCTION _outbox_create_key_and_lookup(p_table regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    key_values text[];
    same_key text;
    key text := $composite$ '[' || array_to_string(ARRAY[%s], ',') || ']' $composite$;
BEGIN
    -- Each column is compared with its index's operator, which an extension may keep outside the search path.
    SELECT array_agg("public"._outbox_column_json(p_table, attname) ORDER BY place),
           string_agg(
               format('r.%1$I OPERATOR(%2$s.%3$s) changed.%1$I', attname, oprnamespace::regnamespace, oprname),
               ' AND ' ORDER BY place)
    INTO key_values, same_key
    FROM pg_index, unnest(indkey::smallint[], indclass::oid[]) WITH ORDINALITY AS part (attnum, opclass, place)
    JOIN pg_attribute a ON a.attrelid = p_table AND a.attnum = part.attnum
    JOIN pg_opclass c ON c.oid = opclass
    JOIN pg_amop ON (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
    JOIN pg_operator o ON o.oid = amopopr
    WHERE indrelid = p_table AND indisprimary;
    IF cardinality(key_values) = 1 THEN
        key := $unquoted$ %s::json #>> '{}' $unquoted$;
    END IF;
    EXECUTE format($key$
        CREATE FUNCTION "public"._outbox_key__call_outbox_stop_recording_first(r %1$s) RETURNS text STABLE RETURN %2$s;
        GRANT EXECUTE ON FUNCTION "public"._outbox_key__call_outbox_stop_recording_first(%1$s) TO PUBLIC
    $key$, p_table, format(key, array_to_string(key_values, ', ')));
    -- Values that are equal can still be different keys, as with citext.
    EXECUTE format($current$
        CREATE FUNCTION "public"._outbox_current__call_outbox_stop_recording_first(changed %1$s) RETURNS SETOF text STABLE BEGIN ATOMIC
            SELECT "public"._outbox_payload__call_outbox_stop_recording_first(r.*) FROM %1$s r WHERE %2$s AND "public"._outbox_key__call_outbox_stop_recording_first(r.*) = "public"._outbox_key__call_outbox_stop_recording_first($1);
        END
    $current$, p_table, same_key);
END
$$;

CREATE FUNCTION _outbox_create_triggers(p_table regclass, p_topic text, p_type text)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    recorder text := '"public"._outbox_changes_' || (
        SELECT coalesce(max(substring(proname FROM '^_outbox_changes_([0-9]+)$')::integer), 0) + 1
        FROM pg_proc WHERE pronamespace = '"public"'::regnamespace);
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = p_table);
    kind text := 'TRIGGER';
    timing text := '';
    part regclass;
BEGIN
    EXECUTE format($function$
        CREATE FUNCTION %s() RETURNS trigger
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
        BEGIN
            PERFORM "public"._outbox_dispatch(TG_OP, TG_RELID, TG_ARGV[0], TG_ARGV[1], OLD, NEW, NEW.ctid);
            RETURN NULL;
        END
        $body$
    $function$, recorder);
    EXECUTE format('COMMENT ON FUNCTION %s IS %L', recorder, p_table);
    -- Writers need no EXECUTE, but a new partition does.
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', recorder);
    EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', recorder, owner);
    -- A deferrable key orders two transactions with the same key only when it is checked.
    IF (SELECT condeferrable FROM pg_constraint WHERE conrelid = p_table AND contype = 'p') THEN
        kind := 'CONSTRAINT TRIGGER';
        timing := 'INITIALLY DEFERRED';
    END IF;
    -- The condition is always true. It makes the trigger depend on the functions that it needs.
    EXECUTE format(
        'CREATE %s outbox_changes AFTER INSERT OR UPDATE OR DELETE ON %s %s FOR EACH ROW '
        'WHEN (%L::regprocedure IS NOT NULL) EXECUTE FUNCTION %s(%L, %L)',
        kind, p_table, timing, format('"public"._outbox_current__call_outbox_stop_recording_first(%s)', p_table), recorder, p_topic, p_type);
    EXECUTE format('CREATE TRIGGER outbox_truncate BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s()', p_table, recorder);
    FOR part IN SELECT relid FROM pg_partition_tree(p_table) WHERE level > 0 LOOP
        EXECUTE format(
            'CREATE OR REPLACE TRIGGER outbox_truncate_partition BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s()',
            part, recorder);
    END LOOP;
END
$$;

-- Returns the arguments of a table's or partition's row trigger, each of which ends with a zero byte.
CREATE FUNCTION _outbox_definition(p_relation regclass) RETURNS TABLE (topic text, type text)
LANGUAGE sql STABLE AS $$
    SELECT convert_from(substring(tgargs FOR topic_end - 1), getdatabaseencoding()),
           convert_from(btrim(substring(tgargs FROM topic_end), zero), getdatabaseencoding())
    FROM pg_catalog.pg_trigger, decode('00', 'hex') AS zero, position(zero IN tgargs) AS topic_end
    WHERE tgrelid = p_relation AND tgname = 'outbox_changes'
$$;


-- Recorded tables: writes ---------------------------------------------------------------------------------------------

-- Invariant: a row's state is read, and its version is taken, while the row is locked. The highest version of a key
-- therefore has its newest state.
--
-- The settings make keys and payloads independent of the writer's session; `outbox record-rows` copies them. A plan
-- that was cached while the table was empty must not scan it for each row of a bulk load.
CREATE FUNCTION _outbox_dispatch(
    p_operation text, p_relation regclass, p_topic text, p_type text,
    p_old anyelement, p_new anyelement, p_location tid
) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET TimeZone = 'UTC'
SET DateStyle = 'ISO'
SET IntervalStyle = 'iso_8601'
SET extra_float_digits = 1
SET bytea_output = 'hex'
SET enable_seqscan = off
SET jit = off
AS $$
BEGIN
    IF p_operation = 'TRUNCATE' THEN
        PERFORM "public"._outbox_record_truncate(p_relation);
    ELSIF p_operation = 'INSERT' THEN
        PERFORM "public"._outbox_record_state(p_relation, p_topic, p_type, p_new, p_location);
    ELSIF p_operation = 'DELETE' THEN
        PERFORM "public"._outbox_record_state(p_relation, p_topic, p_type, p_old, NULL);
    ELSIF "public"._outbox_key__call_outbox_stop_recording_first(p_old) <> "public"._outbox_key__call_outbox_stop_recording_first(p_new) THEN
        PERFORM "public"._outbox_record_state(p_relation, p_topic, p_type, p_old, NULL);
        PERFORM "public"._outbox_record_state(p_relation, p_topic, p_type, p_new, p_location);
    ELSIF "public"._outbox_payload__call_outbox_stop_recording_first(p_old) <> "public"._outbox_payload__call_outbox_stop_recording_first(p_new) THEN
        PERFORM "public"._outbox_record_state(p_relation, p_topic, p_type, p_new, p_location);
    END IF;
END
$$;

-- Records the current state of p_row's key. The trigger's own row may be out of date, because other triggers may have
-- changed it since. p_location is the ctid of a new row, and NULL for an old one.
CREATE FUNCTION _outbox_record_state(
    p_relation regclass, p_topic text, p_type text, p_row anyelement, p_location tid
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    root regclass := coalesce(pg_partition_root(p_relation), p_relation);
    key text := "public"._outbox_key__call_outbox_stop_recording_first(p_row);
    needs_lookup boolean := has_table_privilege(root, 'SELECT') AND NOT row_security_active(root);
    payloads text[];
BEGIN
    -- The lookup takes a predicate lock on an index page, which would fail concurrent inserts of nearby keys.
    IF needs_lookup AND p_location IS NOT NULL AND current_setting('transaction_isolation') = 'serializable'
        AND has_table_privilege(p_relation, 'SELECT')
    THEN
        EXECUTE format('SELECT NOT EXISTS (SELECT FROM ONLY %s WHERE ctid = $1)', p_relation)
        INTO needs_lookup USING p_location;
    END IF;
    IF needs_lookup THEN
        payloads := ARRAY(SELECT * FROM "public"._outbox_current__call_outbox_stop_recording_first(p_row));
    END IF;
    -- Above READ COMMITTED, a key has two visible rows if another transaction has deleted the earlier one.
    IF NOT needs_lookup OR cardinality(payloads) > 1 THEN
        payloads := CASE WHEN p_location IS NOT NULL THEN ARRAY["public"._outbox_payload__call_outbox_stop_recording_first(p_row)] END;
    END IF;
    IF payloads[1] IS NOT NULL THEN
        PERFORM "public".outbox_record(p_topic, p_type || '.saved', payloads[1]::json, key, "public"._outbox_next_version());
    ELSIF length(key) BETWEEN 1 AND 200 THEN  -- no copy can have any other key
        PERFORM "public".outbox_record(p_topic, p_type || '.deleted', '{}', key, "public"._outbox_next_version());
    END IF;
END
$$;

-- Records the deletion of the rows of p_relation, and of its partitions that have no TRUNCATE trigger of their own.
CREATE FUNCTION _outbox_record_truncate(p_relation regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    root regclass := coalesce(pg_partition_root(p_relation), p_relation);
    definition record;
    part regclass;
BEGIN
    SELECT * INTO definition FROM "public"._outbox_definition(p_relation);
    IF NOT FOUND THEN
        RETURN;  -- a CASCADE has dropped the functions, or this partition was detached
    END IF;
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'cannot record a TRUNCATE of table %s above READ COMMITTED, because it also removes rows that the '
            'transaction cannot see; use DELETE, or begin with SET TRANSACTION ISOLATION LEVEL READ COMMITTED',
            root);
    END IF;
    IF row_security_active(root) THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'cannot record a TRUNCATE of table %s, because row-level security hides rows from role %I; use DELETE',
            root, current_user);
    END IF;
    FOR part IN
        SELECT p_relation
        UNION
        SELECT relid FROM pg_partition_tree(p_relation) WHERE isleaf AND NOT EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = relid AND tgname = 'outbox_truncate_partition')
    LOOP
        EXECUTE format(
            'SELECT count("public".outbox_record($1, $2, $3, key, "public"._outbox_next_version())) '
            'FROM (SELECT "public"._outbox_key__call_outbox_stop_recording_first(r.*) AS key FROM ONLY %s r) deleted WHERE length(key) BETWEEN 1 AND 200', part)
        USING definition.topic, definition.type || '.deleted', '{}'::json;
    END LOOP;
END
$$;

CREATE SEQUENCE outbox_version;

-- The sequence keeps versions increasing if the clock goes back. The clock keeps them increasing if the sequence goes
-- back, as in a restore. Any role may take a version, but only this function may set the sequence.
CREATE FUNCTION _outbox_next_version() RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    microseconds bigint := date_part('epoch', clock_timestamp()) * 1000000;
    -- Other sessions cannot take a million versions between the nextval and the setval below.
    lowest bigint := microseconds - 1000000;
    version bigint := nextval('"public".outbox_version');
BEGIN
    IF version >= lowest THEN
        RETURN version;
    END IF;
    BEGIN
        PERFORM pg_advisory_xact_lock(hashtextextended('"public".outbox_version', 0));
        PERFORM setval('"public".outbox_version', microseconds) WHERE nextval('"public".outbox_version') < lowest;
        RAISE no_data_found;  -- the rollback releases the lock, and does not undo setval
    EXCEPTION WHEN no_data_found THEN
        RETURN nextval('"public".outbox_version');
    END;
END
$$;

-- For `outbox record-rows`, which inserts whole pages.
--
-- As in outbox_record, the ID is a UUIDv7: the milliseconds, the version and the fraction of the millisecond (RFC 9562,
-- method 3), and then the second half of a UUIDv4. Consumers take the order of a key's events from their IDs, so a
-- random fraction would make two quick changes look like a reused version.
CREATE FUNCTION _outbox_new_id() RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
    microseconds bigint := date_part('epoch', clock_timestamp()) * 1000000;
BEGIN
    RETURN encode(
        int8send(((microseconds / 1000) << 16) + (7 << 12) + (mod(microseconds, 1000) * 4096 / 1000))
        || substring(uuid_send(gen_random_uuid()) FROM 9), 'hex')::uuid;
END
$$;

-- Default privileges may withhold EXECUTE. The public functions and the tables decide what a role can do.
GRANT EXECUTE ON FUNCTION
    _outbox_check_table, _outbox_column_json, _outbox_create_payload, _outbox_create_key_and_lookup,
    _outbox_create_triggers, _outbox_definition, _outbox_dispatch, _outbox_record_state, _outbox_record_truncate,
    _outbox_next_version, _outbox_new_id
TO PUBLIC;


-- Revision ------------------------------------------------------------------------------------------------------------

CREATE TABLE outbox_schema_version (
    version_num varchar(32) NOT NULL,
    CONSTRAINT outbox_schema_version_pkc PRIMARY KEY (version_num)
);

INSERT INTO outbox_schema_version VALUES ('outbox_0017');
