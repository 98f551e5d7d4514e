-- What a recording needs after the application's migrations. It continues schema.sql, whose header applies here.


-- What a copy cannot follow -------------------------------------------------------------------------------------------

-- A migration can change rows without firing a trigger. This table remembers each recording's last shape, so that such
-- a change is found by comparison. No event depends on it: _outbox_note_shape adds a missing row.
CREATE TABLE outbox_recordings (
    topic        text    NOT NULL,                -- the recorded table's topic
    name         text    NOT NULL,                -- the table's
    shape        jsonb   NOT NULL,                -- listed columns and partitions; see _outbox_shape and _outbox_flag
    stale        text,                            -- why the events may no longer describe the rows
    is_filled    boolean NOT NULL DEFAULT true,   -- whether every row was recorded with all of today's fields
    is_repairing boolean NOT NULL DEFAULT false,  -- whether `outbox record-rows` has begun since the last such change
    stopped      text,                            -- unused since outbox_0021
    repaired     bigint  NOT NULL DEFAULT 0,      -- a version from the end of the last `outbox record-rows`
    listed       bigint  NOT NULL DEFAULT 0,      -- a version from the last call that added a field
    changed      bigint  NOT NULL DEFAULT 0,      -- a version from after the last difference; kept copies then resync
    slow         text,                            -- why the last renewal has left writes on the slower path
    CONSTRAINT outbox_recordings_pkey PRIMARY KEY (topic)
);

CREATE FUNCTION _outbox_can_note() RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege('"public".outbox_recordings', 'UPDATE')
$$;

-- Returns a topic's row of outbox_recordings, or NULL if there is none or the role cannot read it.
CREATE FUNCTION _outbox_state(p_topic text) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF NOT has_table_privilege('"public".outbox_recordings', 'SELECT') THEN
        RETURN NULL;
    END IF;
    RETURN (SELECT to_jsonb(state) FROM "public".outbox_recordings state WHERE topic = p_topic);
END
$$;

-- Returns what ALTER TYPE can change about the stored values of a type, at any depth: each enum value's label, and
-- each composite type's attributes. The keys are OIDs. An added enum value adds a member and changes no other.
CREATE FUNCTION _outbox_labels(p_type oid) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF p_type < 16384 THEN  -- built in
        RETURN '{}';
    END IF;
    RETURN (
        WITH RECURSIVE types (type) AS (
            SELECT p_type
            UNION
            SELECT contained FROM types JOIN pg_type t ON t.oid = type, LATERAL (
                VALUES (typbasetype), (typelem)
                UNION ALL
                SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0
                UNION ALL
                SELECT rngsubtype FROM pg_range WHERE type IN (rngtypid, rngmultitypid)
            ) contents (contained)
            WHERE contained >= 16384
        ), attributes AS (
            SELECT attrelid, attnum, attname FROM pg_type t JOIN pg_attribute ON attrelid = typrelid
            WHERE t.oid = ANY (ARRAY(TABLE types)) AND attnum > 0 AND NOT attisdropped
        )
        SELECT coalesce(jsonb_object_agg(id, label), '{}') FROM (
            SELECT oid::text, enumlabel::text FROM pg_enum WHERE enumtypid = ANY (ARRAY(TABLE types))
            UNION ALL
            SELECT concat(attrelid, '.', attnum), attname FROM attributes
            UNION ALL
            SELECT concat(attrelid, '.'), count(*)::text FROM attributes GROUP BY attrelid
        ) labels (id, label));
END
$$;

-- Describes a recorded table, or returns NULL if there is none. Waits for no lock. The status calls this for every
-- table, and planning would take most of that time.
--
-- catalog   changes in a restore or pg_upgrade, after which OIDs cannot be compared
-- system    the cluster's identifier, if it is readable, because restores into two new clusters can assign equal OIDs
-- columns   see _outbox_columns and _outbox_labels
-- parts     the partitions, or else the table itself, which has an empty name
--   link         changes when a partition is attached again
--   has_rows     see _outbox_has_pages. An older shape can lack it, and then lists only the parts that had rows.
--   is_guarded   whether it has a TRUNCATE trigger
--   is_counted   whether it has statistics. TRUNCATE resets them, and so does a conversion that finds no rows.
--   triggers     changes when one of them is disabled, enabled or replaced. Freezing a row does not change its xmin.
--
-- A shape from before outbox_0024 has neither labels nor triggers, so they are not compared with it.
CREATE FUNCTION _outbox_shape(p_topic text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    recording record;
    system_id text;
BEGIN
    SELECT * INTO recording FROM "public"._outbox_definitions(p_topic);
    IF recording.relation IS NULL THEN
        RETURN NULL;
    END IF;
    BEGIN
        SELECT system_identifier INTO system_id FROM pg_control_system();
    EXCEPTION WHEN feature_not_supported OR insufficient_privilege OR undefined_function THEN
        NULL;  -- a hosted service can hide it, also from only some roles
    END;
    RETURN jsonb_build_object(
        'table', recording.relation::oid,
        'type', recording.definition -> 'type',
        'catalog', ARRAY[recording.recorder::oid, recording.marker],
        'system', system_id,
        'columns', (
            SELECT jsonb_agg(to_jsonb(c) || jsonb_build_object('labels', (
                SELECT "public"._outbox_labels(atttypid) FROM pg_attribute
                WHERE attrelid = recording.relation AND attnum = c.attnum)) ORDER BY place)
            FROM "public"._outbox_columns(recording.relation, recording.definition) c),
        'parts', (
            SELECT coalesce(jsonb_agg(part ORDER BY relation), '[]') FROM (
                SELECT oid AS relation, relfilenode AS file, reltuples >= 0 AS is_counted,
                       "public"._outbox_has_pages(oid) AS has_rows,
                       CASE WHEN oid = recording.relation THEN '' ELSE relname END AS name,
                       CASE WHEN oid = recording.relation THEN '0'::jsonb ELSE (
                           SELECT to_jsonb(oid) FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'outbox_changes')
                       END AS link,
                       oid = recording.relation OR EXISTS (
                           SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'outbox_truncate_partition'
                       ) AS is_guarded,
                       ARRAY(SELECT concat(xmin, tgenabled) FROM pg_trigger
                             WHERE tgrelid = c.oid AND tgfoid = recording.recorder ORDER BY tgname) AS triggers
                FROM pg_class c
                WHERE oid = ANY (ARRAY(SELECT "public"._outbox_members(recording.relation))) AND relkind = 'r') part));
END
$$;

-- Returns whether a part may have rows, or NULL while another transaction has locked it exclusively.
CREATE FUNCTION _outbox_has_pages(p_part oid) RETURNS boolean LANGUAGE plpgsql SET lock_timeout = '1ms' AS $$
BEGIN
    RETURN pg_relation_size(p_part) > 0;
EXCEPTION WHEN lock_not_available THEN
    RETURN NULL;
END
$$;

-- Returns whether the OIDs of two shapes can be compared.
CREATE FUNCTION _outbox_is_same_catalog(p_known jsonb, p_shape jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT p_known -> 'catalog' = p_shape -> 'catalog' AND (p_known ->> 'system' = p_shape ->> 'system') IS NOT FALSE
$$;

-- Returns true only if a partition was made with PARTITION OF, and so began empty, as were any partitions above it.
--
-- ATTACH PARTITION updates the pg_attribute row of every column, but of no system column. A column whose row is from
-- the same command as that of ctid therefore proves it. A default updates the row too, so there may be no proof.
CREATE FUNCTION _outbox_began_empty(p_partition oid) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT bool_and(EXISTS (
        SELECT FROM pg_attribute own JOIN pg_attribute system USING (attrelid)
        WHERE attrelid = c.oid AND own.attinhcount > 0 AND system.attname = 'ctid'
            AND own.xmin = system.xmin AND own.cmin = system.cmin)) IS TRUE
    FROM pg_partition_ancestors(p_partition) JOIN pg_class c ON c.oid = relid WHERE relispartition
$$;

-- Returns whether a partition's row trigger was disabled or enabled since its creation, from which its row in pg_depend
-- dates. The call enables that of a subscribed table. An attempt to change a row, which sets xmax, overwrites its cmin.
CREATE FUNCTION _outbox_was_switched(p_partition oid) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (
        SELECT FROM pg_trigger t JOIN pg_depend d ON (classid, objid, refobjid) = (t.tableoid, t.oid, tgfoid)
        WHERE tgrelid = p_partition AND tgname = 'outbox_changes' AND (
            t.xmin <> d.xmin
            OR tgenabled <> 'A' AND t.xmax = '0' AND t.cmin::text::bigint > d.cmin::text::bigint))
$$;

-- Pairs the parts of a stored shape and the present one. is_new marks a partition that has had rows since it was first
-- seen, if the catalog does not show whether they were recorded.
CREATE FUNCTION _outbox_pairs(p_known jsonb, p_shape jsonb)
RETURNS TABLE (earlier jsonb, part jsonb, is_new boolean) LANGUAGE sql STABLE AS $$
    WITH identity (attribute) AS (
        SELECT CASE WHEN "public"._outbox_is_same_catalog(p_known, p_shape) THEN 'link' ELSE 'name' END
    )
    SELECT earlier, part,
           p_known IS NOT NULL AND earlier IS NULL AND part -> 'has_rows' = 'true' AND part ->> 'name' <> ''
               AND NOT "public"._outbox_began_empty((part ->> 'relation')::oid)
               AND NOT "public"._outbox_was_switched((part ->> 'relation')::oid)
    FROM (SELECT earlier, earlier ->> attribute AS id FROM identity, jsonb_array_elements(p_known -> 'parts') earlier) e
    FULL JOIN (SELECT part, part ->> attribute AS id FROM identity, jsonb_array_elements(p_shape -> 'parts') part) p
    USING (id)
$$;

-- Returns a row for each difference of two shapes that may have changed rows without events. Kept copies resync after
-- any. It is NULL if no row is known to be concerned, and otherwise a reason for the report.
--
-- A conversion rebuilds the marker, and changes the type or rewrites the table. A longer varchar does only the first,
-- and VACUUM FULL only the last. One that has left no statistics came before the first rows, as in a new database.
CREATE FUNCTION _outbox_differences(p_known jsonb, p_shape jsonb) RETURNS SETOF text LANGUAGE sql STABLE AS $$
    WITH parts AS (
        SELECT earlier, part, earlier ->> 'name' AS name,
               CASE WHEN is_same_catalog THEN (earlier ->> 'relation')::oid END AS relation,
               is_same_catalog AND part -> 'file' <> earlier -> 'file' AS is_rewritten,
               CASE WHEN earlier IS NULL THEN "public"._outbox_was_switched((part ->> 'relation')::oid)
                   ELSE is_same_catalog AND part -> 'triggers' <> earlier -> 'triggers' END AS is_switched,
               earlier IS NOT NULL AND earlier -> 'has_rows' IS DISTINCT FROM 'false' AS had_rows,
               part -> 'has_rows' <> 'false' AS has_rows, part -> 'is_counted' = 'true' AS is_counted,
               p_known ? ('truncated ' || (earlier ->> 'relation')) AS is_truncated
        FROM "public"._outbox_pairs(p_known, p_shape),
             "public"._outbox_is_same_catalog(p_known, p_shape) AS is_same_catalog
    )
    SELECT 'it was written while its recording had a fault' WHERE p_known ? 'gap'
    UNION ALL
    SELECT NULL WHERE NOT "public"._outbox_is_same_catalog(p_known, p_shape)
    UNION ALL
    SELECT CASE WHEN had_rows AND NOT is_truncated OR "public"._outbox_has_pages(relation) THEN
        format('its partition %I was detached or dropped', name) END
    FROM parts WHERE part IS NULL
    UNION ALL
    SELECT CASE WHEN had_rows AND NOT is_truncated AND NOT is_counted THEN
        format('its partition %I was emptied, and has no TRUNCATE trigger', name) END
    FROM parts WHERE is_rewritten AND part -> 'is_guarded' = 'false'
    UNION ALL
    SELECT CASE WHEN had_rows OR has_rows THEN CASE part ->> 'name'
        WHEN '' THEN 'one of its triggers was disabled for a time'
        ELSE format('a trigger of its partition %I was disabled for a time', part ->> 'name') END END
    FROM parts WHERE is_switched
    UNION ALL
    SELECT (SELECT format('its column %I was converted or replaced', now.name) FROM parts
            WHERE had_rows OR has_rows AND (is_counted OR is_rewritten IS NOT TRUE) LIMIT 1)
    FROM jsonb_to_recordset(p_known -> 'columns') AS was (place integer, attnum integer, type text, marker oid)
    JOIN jsonb_to_recordset(p_shape -> 'columns')
        AS now (place integer, attnum integer, type text, marker oid, name text) USING (place)
    WHERE now.name IS NOT NULL AND CASE
        WHEN NOT "public"._outbox_is_same_catalog(p_known, p_shape) THEN now.type IS DISTINCT FROM was.type
        WHEN now.attnum IS DISTINCT FROM was.attnum THEN true
        ELSE now.marker <> was.marker AND (now.type <> was.type OR (SELECT bool_or(is_rewritten) FROM parts))
    END
    UNION ALL
    SELECT (SELECT format('an enum value or a composite type in its column %I was altered', now.name) FROM parts
            WHERE had_rows OR has_rows LIMIT 1)
    FROM jsonb_to_recordset(p_known -> 'columns') AS was (place integer, type text, marker oid, labels jsonb)
    JOIN jsonb_to_recordset(p_shape -> 'columns')
        AS now (place integer, type text, marker oid, labels jsonb, name text) USING (place)
    WHERE CASE
        WHEN "public"._outbox_is_same_catalog(p_known, p_shape) THEN
            now.marker = was.marker AND NOT now.labels @> was.labels
        ELSE now.type = was.type
            AND NOT jsonb_path_query_array(now.labels, '$.*') @> jsonb_path_query_array(was.labels, '$.*')
    END
$$;

-- Stores the table's shape, and notes its differences from the stored one. Returns false if a part is locked.
--
-- The catalog does not show whether a new partition had its rows before it was attached. A caller who has compared
-- them with the events lists it in p_recorded or p_unrecorded. Until then, it is left out.
--
-- The stored shape also has `since`, a version from after the last reported difference. Earlier events prove nothing
-- about a new partition, because that difference may have detached the same rows. So may a later one that seemed
-- harmless, after which kept copies resync for the new partition too. For its member `unrecorded`, see
-- `Recording.unrecorded`.
CREATE FUNCTION _outbox_note_shape(p_topic text, p_recorded oid[] DEFAULT '{}', p_unrecorded oid[] DEFAULT '{}')
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    known jsonb := (SELECT shape FROM "public".outbox_recordings WHERE topic = p_topic FOR UPDATE);
    version bigint := (SELECT changed FROM "public".outbox_recordings WHERE topic = p_topic);
    since bigint := coalesce((known ->> 'since')::bigint, version, 0);
    unrecorded bigint := coalesce((known ->> 'unrecorded')::bigint, 0);
    present jsonb := "public"._outbox_shape(p_topic);
    table_name text := (present ->> 'table')::oid::regclass;
    reasons text[];
    parts jsonb;
    reason text;
BEGIN
    IF present IS NULL OR present -> 'parts' @> '[{"has_rows": null}]' THEN
        RETURN present IS NULL;
    END IF;
    IF known IS NULL THEN
        INSERT INTO "public".outbox_recordings (topic, name, shape)
        VALUES (p_topic, table_name, present || jsonb_build_object('since', since, 'unrecorded', unrecorded))
        ON CONFLICT DO NOTHING;
        RETURN true;
    END IF;
    SELECT coalesce(jsonb_agg(part ORDER BY member), '[]'),
           array_agg(CASE WHEN member = ANY (p_unrecorded) THEN
               format('its partition %I may have been attached with rows', part ->> 'name') END)
               FILTER (WHERE is_new AND (member = ANY (p_unrecorded) OR version > since))
    INTO parts, reasons
    FROM "public"._outbox_pairs(known, present), CAST(part ->> 'relation' AS oid) AS member
    WHERE part IS NOT NULL AND (NOT is_new OR member = ANY (p_recorded || p_unrecorded));
    reasons := reasons || ARRAY(SELECT "public"._outbox_differences(known, present));
    reason := (array_remove(reasons, NULL))[1];
    IF cardinality(reasons) > 0 THEN
        version := "public"._outbox_next_version();
    END IF;
    IF reason IS NOT NULL THEN
        since := version;
    END IF;
    IF known ? 'gap' OR NOT "public"._outbox_is_same_catalog(known, present) OR EXISTS (
        SELECT FROM "public"._outbox_pairs(known, present) WHERE part -> 'triggers' <> earlier -> 'triggers'
    ) THEN
        unrecorded := version;
    END IF;
    present := present || jsonb_build_object('parts', parts, 'since', since, 'unrecorded', unrecorded);
    UPDATE "public".outbox_recordings
    SET name = table_name, shape = present, changed = version,
        stale = coalesce(reason, stale), is_repairing = is_repairing AND reason IS NULL
    WHERE topic = p_topic AND (name, shape) <> (table_name, present);
    RETURN true;
END
$$;

-- Adds flags to the stored shape, for the next comparison. They are the only state that a write changes. This does
-- nothing while another transaction has locked the shape.
--
-- gap              a write was not recorded reliably, and the fault may be undone before anyone sees it
-- truncated OID    the partition's rows were recorded as deleted, so it can be dropped
-- unmaintained     a relay, which sets this flag, has failed to maintain the table
CREATE FUNCTION _outbox_flag(p_definition jsonb, p_flags text[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF "public"._outbox_can_note() THEN
        UPDATE "public".outbox_recordings SET shape = shape || jsonb_object(p_flags, p_flags)
        WHERE topic = (
            SELECT topic FROM "public".outbox_recordings WHERE topic = p_definition ->> 'topic' AND NOT shape ?& p_flags
            FOR UPDATE SKIP LOCKED);
    END IF;
EXCEPTION WHEN serialization_failure THEN
    RAISE LOG 'cannot flag topic %: %', p_definition ->> 'topic', SQLERRM;
END
$$;

-- Flags truncated partitions. Without the flag, dropping one would be reported, so this outlasts the brief lock of a
-- maintenance. It polls, because a wait for the lock could deadlock with another TRUNCATE. A transaction
-- polls for at most 100 ms, however many partitions it truncates, because it blocks their readers meanwhile.
CREATE FUNCTION _outbox_flag_truncated(p_definition jsonb, p_parts oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    flags text[] := ARRAY(SELECT 'truncated ' || unnest(p_parts));
BEGIN
    IF NOT "public"._outbox_can_note() THEN
        RETURN;
    END IF;
    FOR attempt IN 1..10 LOOP
        PERFORM "public"._outbox_flag(p_definition, flags);
        IF current_setting('outbox.has_waited', true) = 'on' OR NOT EXISTS (
            SELECT FROM "public".outbox_recordings WHERE topic = p_definition ->> 'topic' AND NOT shape ?& flags
        ) THEN
            RETURN;
        END IF;
        PERFORM pg_sleep(0.01);
    END LOOP;
    PERFORM set_config('outbox.has_waited', 'on', true);
END
$$;

-- Compares a new recording with the topic's earlier one. p_is_continuous says that it replaces one without a fault.
CREATE FUNCTION _outbox_note_call(p_table regclass, p_topic text, p_is_continuous boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    known record;
    present jsonb := "public"._outbox_shape(p_topic);
    has_rows boolean;
    has_same_columns boolean;
    has_new_field boolean;
    reason text;
    since bigint;
    unrecorded bigint;
BEGIN
    IF NOT "public"._outbox_can_note() THEN
        RAISE WARNING 'role % cannot write to outbox_recordings, so stale copies of table % can go unreported',
            current_user, p_table USING HINT = 'Grant it the role outbox_writer; see `outbox roles`.';
        RETURN;
    END IF;
    DELETE FROM "public".outbox_recordings WHERE topic = p_topic RETURNING * INTO known;
    EXECUTE format('SELECT EXISTS (SELECT FROM %s)', p_table) INTO has_rows;
    WITH was AS (
        SELECT *, coalesce('field ' || field, 'key ' || place) AS id FROM jsonb_to_recordset(known.shape -> 'columns')
            AS c (place integer, field text, attnum integer, type text)
    ), now AS (
        SELECT *, coalesce('field ' || field, 'key ' || place) AS id FROM jsonb_to_recordset(present -> 'columns')
            AS c (place integer, field text, attnum integer, type text)
    )
    SELECT bool_and(coalesce((was.attnum, was.type) = (now.attnum, now.type), starts_with(id, 'field'))),
           bool_or(was.attnum IS NULL AND now.attnum IS NOT NULL)
    INTO has_same_columns, has_new_field FROM was FULL JOIN now USING (id);
    reason := CASE
        WHEN known.topic IS NULL OR NOT (has_rows OR known.shape @? '$.parts[*] ? (!(@.has_rows == false))') THEN
            NULL
        WHEN NOT p_is_continuous THEN 'it can have changed while it was not recorded'
        WHEN NOT has_same_columns THEN 'its primary key or a listed column was converted or replaced'
    END;
    -- A new partition is still left out; see _outbox_note_shape.
    SELECT jsonb_set(present, '{parts}', coalesce(jsonb_agg(part), '[]')) INTO present
    FROM "public"._outbox_pairs(known.shape, present) WHERE part IS NOT NULL AND NOT is_new;
    since := coalesce((known.shape ->> 'since')::bigint, known.changed, 0);
    unrecorded := coalesce((known.shape ->> 'unrecorded')::bigint, 0);
    IF reason IS NOT NULL THEN
        since := "public"._outbox_next_version();
        IF NOT p_is_continuous THEN
            unrecorded := since;
        END IF;
    END IF;
    present := present || jsonb_build_object('since', since, 'unrecorded', unrecorded);
    INSERT INTO "public".outbox_recordings (topic, name, shape, stale, repaired, changed, listed, is_filled) VALUES (
        p_topic, p_table, present, coalesce(reason, known.stale), coalesce(known.repaired, 0),
        CASE WHEN reason IS NULL THEN coalesce(known.changed, 0) ELSE since END,
        CASE WHEN has_new_field THEN "public"._outbox_next_version() ELSE coalesce(known.listed, 0) END,
        NOT has_rows
            OR (known.is_filled AND NOT has_new_field AND known.shape -> 'type' = present -> 'type') IS TRUE);
END
$$;

-- Returns why changes of a recorded table can be missed, or NULL. Takes no lock.
CREATE FUNCTION _outbox_fault(p_topic text) RETURNS text
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    recording record := (SELECT d FROM "public"._outbox_definitions(p_topic) d);
    root pg_class := (SELECT c FROM pg_class c WHERE oid = recording.relation);
    key pg_constraint := (SELECT c FROM pg_constraint c WHERE conrelid = root.oid AND contype = 'p');
    row_trigger pg_trigger := (SELECT t FROM pg_trigger t WHERE tgrelid = root.oid AND tgname = 'outbox_changes');
    has_statement_triggers boolean := row_trigger.tgqual IS NOT NULL;
    triggers record;
BEGIN
    SELECT count(*) FILTER (WHERE tgrelid = root.oid AND tgname <> 'outbox_truncate_partition') AS on_root,
           bool_or(tgenabled IN ('D', 'R')) AS is_disabled,
           bool_and(tgenabled = 'A') FILTER (WHERE tgname = 'outbox_changes') AS is_always
    INTO triggers FROM pg_trigger
    WHERE tgfoid = recording.recorder AND tgrelid = ANY (ARRAY(SELECT "public"._outbox_members(root.oid)));
    RETURN CASE
        WHEN triggers.on_root < CASE WHEN has_statement_triggers THEN 5 ELSE 2 END OR row_trigger.oid IS NULL THEN
            'one of its triggers was dropped'
        WHEN triggers.is_disabled THEN 'its trigger is disabled'
        WHEN key.condeferrable > row_trigger.tgdeferrable OR key.conkey IS DISTINCT FROM ARRAY(
            SELECT attnum FROM "public"._outbox_columns(root.oid, recording.definition)
            WHERE field IS NULL ORDER BY place)
        THEN 'its primary key has changed'
        WHEN NOT "public"._outbox_reads_all_rows(recording.owner, root.oid) THEN
            'the role that records it cannot read all its rows'
        WHEN root.relpersistence <> 'p' THEN 'it is unlogged, so its rows can vanish in a crash'
        WHEN root.relispartition OR has_statement_triggers AND root.oid IN (SELECT inhrelid FROM pg_inherits) THEN
            'it has become a partition or child of another table'
        WHEN root.relkind = 'r' AND root.oid IN (SELECT inhparent FROM pg_inherits) THEN 'other tables inherit from it'
        WHEN (has_statement_triggers OR NOT triggers.is_always) AND "public"._outbox_is_subscribed(root.oid) THEN
            'a subscription writes to it'
    END;
END
$$;


-- Maintenance ---------------------------------------------------------------------------------------------------------

-- Replaces a recorder that does not fit its table. Returns why writes still take the slower path, or NULL. Here,
-- current_user is the renewer's owner.
CREATE FUNCTION _outbox_renew_recorder(p_topic text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    recording record := (SELECT d FROM "public"._outbox_definitions(p_topic) d);
    name text;
    body text;
BEGIN
    IF NOT has_table_privilege(caller, '"public".outbox_recordings', 'UPDATE')
        AND NOT has_table_privilege(caller, '"public".outbox_batch', 'INSERT')  -- as every relay has
        AND NOT pg_has_role(caller, recording.owner, 'USAGE')
    THEN
        RAISE insufficient_privilege USING MESSAGE = format('role %I cannot write to outbox_recordings', caller);
    END IF;
    IF recording.relation IS NULL THEN
        RETURN NULL;
    END IF;
    -- This blocks no write. It keeps a concurrent call from being overwritten with its earlier definition.
    EXECUTE format('LOCK TABLE ONLY %s IN ACCESS SHARE MODE', recording.relation);
    IF NOT EXISTS (SELECT FROM "public"._outbox_definitions(p_topic) d WHERE d = recording) THEN
        RAISE lock_not_available;
    END IF;
    name := recording.relation;
    body := "public"._outbox_body(recording.relation, jsonb_set(
        recording.definition, '{names}', (recording.definition -> 'names') - name || to_jsonb(name)));
    IF body <> (SELECT prosrc FROM pg_proc WHERE oid = recording.recorder) THEN
        -- The lock for creating the outbox's partitions, which an operator takes to suspend DDL.
        IF NOT pg_try_advisory_xact_lock(hashtextextended(format('make %s outbox', (parse_ident('"public"'))[1]), 0))
        THEN
            RETURN 'another session holds the lock that suspends DDL';
        END IF;
        PERFORM "public"._outbox_replace_recorder(p_topic, body);
    END IF;
    -- No change of the table marks the end of this obstacle, so a relay must keep trying.
    RETURN CASE WHEN row_security_active(recording.relation) THEN 'row-level security hides rows from its role' END;
END
$$;

-- Renews a recorder and notes its table's shape. Returns false, without effect, if that would wait for a lock.
CREATE FUNCTION _outbox_maintain(p_topic text, p_recorded oid[] DEFAULT '{}', p_unrecorded oid[] DEFAULT '{}')
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '100ms' AS $$
DECLARE
    renewer regproc := to_regproc('"public".' || "public"._outbox_renewer_name(p_topic));
    obstacle text;
BEGIN
    BEGIN
        IF renewer IS NOT NULL THEN  -- outbox_0021 may have been unable to create it
            EXECUTE format('SELECT %s()', renewer) INTO obstacle;
        END IF;
    EXCEPTION
        WHEN lock_not_available THEN
            RAISE;
        WHEN OTHERS THEN  -- as when an event trigger refuses DDL
            obstacle := SQLERRM;
    END;
    IF "public"._outbox_can_note() THEN
        IF NOT "public"._outbox_note_shape(p_topic, p_recorded, p_unrecorded) THEN
            RAISE lock_not_available;
        END IF;
        UPDATE "public".outbox_recordings SET slow = obstacle WHERE topic = p_topic AND slow IS DISTINCT FROM obstacle;
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available OR read_only_sql_transaction THEN
    RETURN false;
END
$$;

-- Maintains the tables in the search path, for Django's migrate, which can run once for each tenant's schema.
CREATE FUNCTION _outbox_renew_visible() RETURNS void LANGUAGE sql AS $$
    SELECT "public"._outbox_maintain(definition ->> 'topic') FROM "public"._outbox_definitions()
    WHERE pg_table_is_visible(relation)
$$;


-- Default privileges may withhold EXECUTE. The public functions and the tables decide what a role can do.
GRANT EXECUTE ON FUNCTION
    _outbox_can_note, _outbox_state, _outbox_labels, _outbox_shape, _outbox_has_pages, _outbox_is_same_catalog,
    _outbox_began_empty, _outbox_was_switched, _outbox_pairs, _outbox_differences, _outbox_note_shape, _outbox_flag,
    _outbox_flag_truncated, _outbox_note_call, _outbox_fault, _outbox_renew_recorder, _outbox_maintain,
    _outbox_renew_visible
TO PUBLIC;
