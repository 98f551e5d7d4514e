-- The part of the producer's schema that records a table's changes. It continues schema.sql, whose header applies here.
--
-- outbox_record_changes gives a table a trigger function, the recorder, which inserts an event for each changed row.
-- A write runs no DDL. The recorder has cached statements for the table's columns, and builds new ones for each write
-- while those do not fit. recording_maintenance.sql renews them, and recording_snapshots.sql reads the table's rows.


-- Definitions ---------------------------------------------------------------------------------------------------------

-- A recording is identified by its topic. It is defined in the catalog, so that every kind of dump keeps it, and
-- nothing in it prevents a change of the table. It has these objects:
--
-- * The recorder, a trigger function that runs as the role that started the recording. Its body contains the
--   definition, a JSON object:
--     topic, type   as in the call
--     columns       the name and field of each column; the key's columns come first, and have no field
--     names         the names that the table has had, oldest first
--     casts         unused; see _outbox_narrow_casts in upgrades.sql
--     marker        the prefix of the markers' names
-- * Markers, which are empty statistics objects. Number 0 marks the table, and number N its Nth entry in columns. A
--   marker follows a rename, is rebuilt by a change of type, and is dropped with what it marks. A clone's
--   markers have other names.
-- * The triggers; see _outbox_add_triggers.
-- * The reader and the renewer, through which a relay acts as the same role; see _outbox_write_entry_points.
--
-- A field is the column with the listed name, or else the marked column. For the key, the marked column comes first.

CREATE FUNCTION _outbox_recorder_name(p_topic text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT '_outbox_recording_' || left(encode(sha256(convert_to(p_topic, 'UTF8')), 'hex'), 16)
$$;

CREATE FUNCTION _outbox_reader_name(p_topic text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT replace("public"._outbox_recorder_name(p_topic), 'recording', 'reading')
$$;

CREATE FUNCTION _outbox_renewer_name(p_topic text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT replace("public"._outbox_recorder_name(p_topic), 'recording', 'renewing')
$$;

-- Returns the recording of a topic, or all recordings. The relation is NULL if the table was dropped. The definition is
-- the last quoted text in the body, because a column's name before it can contain the quote.
CREATE FUNCTION _outbox_definitions(p_topic text DEFAULT NULL)
RETURNS TABLE (recorder regproc, owner regrole, definition jsonb, relation regclass, marker oid)
LANGUAGE sql STABLE AS $$
    SELECT p.oid, proowner, definition, stxrelid, s.oid
    FROM pg_proc p
    CROSS JOIN CAST(split_part(prosrc, '$definition$', -2) AS jsonb) AS definition
    LEFT JOIN pg_statistic_ext s ON stxnamespace = pronamespace AND stxname = (definition ->> 'marker' || '_0')::name
    WHERE pronamespace = '"public"'::regnamespace AND proname  -- a range, so that one plan suits both cases
        BETWEEN coalesce("public"._outbox_recorder_name(p_topic), '_outbox_recording_0')::name
        AND coalesce("public"._outbox_recorder_name(p_topic), '_outbox_recording_g')::name
$$;

-- Returns today's column for each entry of the definition, or NULLs if it was dropped. Takes no lock.
--
-- marker changes with each ALTER COLUMN TYPE. is_retyped is always NULL, and keeps the result type of outbox_0018.
CREATE FUNCTION _outbox_columns(p_table regclass, p_definition jsonb) RETURNS TABLE (
    place bigint, field text, listed text, name text, attnum smallint, type text, marker oid, is_retyped boolean
) LANGUAGE sql STABLE AS $$
    SELECT place, entry ->> 'field', entry ->> 'name', attname, a.attnum,
           replace(format_type(atttypid, NULL), 'character varying', 'text'),
           -- A column that has taken the marked one's name has no marker. A change of type updates its catalog row.
           CASE WHEN a.attnum = refobjsubid THEN s.oid ELSE a.xmin::text::oid END, NULL::boolean
    FROM jsonb_array_elements(p_definition -> 'columns') WITH ORDINALITY AS entries (entry, place)
    LEFT JOIN pg_statistic_ext s ON stxrelid = p_table
        AND stxname = (p_definition ->> 'marker' || '_' || place)::name
    LEFT JOIN pg_depend ON (classid, objid) = (s.tableoid, s.oid) AND refobjsubid > 0
    LEFT JOIN pg_attribute a ON attrelid = p_table AND attgenerated <> 'v' AND a.attnum = coalesce(
        CASE WHEN NOT entry ? 'field' THEN refobjsubid END,
        (SELECT attnum FROM pg_attribute WHERE attrelid = p_table AND attname = (entry ->> 'name')::name), refobjsubid)
$$;

-- Returns whether to_json would use a cast for a value of this type, or for a part of one. Such a cast can lose data,
-- as that of PostGIS does. That of hstore is exact.
CREATE FUNCTION _outbox_has_json_cast(p_type oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF p_type < 16384 THEN  -- built in
        RETURN false;
    END IF;
    RETURN EXISTS (
        SELECT FROM pg_type t WHERE t.oid = p_type AND CASE
            WHEN typtype = 'd' THEN "public"._outbox_has_json_cast(typbasetype)
            WHEN typelem <> 0 THEN "public"._outbox_has_json_cast(typelem)
            WHEN typtype = 'c' THEN (
                SELECT bool_or("public"._outbox_has_json_cast(atttypid)) FROM pg_attribute WHERE attrelid = typrelid)
            ELSE (SELECT proname FROM pg_proc WHERE oid = typoutput) <> 'hstore_out' AND EXISTS (
                SELECT FROM pg_cast WHERE castsource = t.oid AND casttarget = 'json'::regtype AND castmethod = 'f')
        END);
END
$$;

-- Returns the table and its partitions. Unlike pg_partition_tree, it takes no lock.
CREATE FUNCTION _outbox_members(p_table regclass) RETURNS SETOF oid LANGUAGE sql STABLE AS $$
    WITH RECURSIVE members (member) AS (
        SELECT p_table::oid
        UNION ALL
        SELECT inhrelid FROM members JOIN pg_inherits ON inhparent = member JOIN pg_class c ON c.oid = inhrelid
        WHERE relispartition
    )
    TABLE members
$$;

-- Returns whether a subscription writes to the table. A replica of the whole database receives the events as well.
CREATE FUNCTION _outbox_is_subscribed(p_table regclass) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid IN (SELECT "public"._outbox_members(p_table)))
        AND NOT EXISTS (
            SELECT FROM pg_subscription_rel JOIN pg_class c ON c.oid = srrelid
            WHERE relnamespace = '"public"'::regnamespace AND relname IN ('outbox', 'outbox_default'))
$$;


-- Starting and stopping -----------------------------------------------------------------------------------------------

CREATE FUNCTION outbox_record_changes(p_table regclass, p_topic text, p_type text, p_columns text[])
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    earlier record;
    is_continuous boolean;
BEGIN
    IF num_nulls(p_table, p_topic, p_type, p_columns) > 0 THEN
        RAISE null_value_not_allowed USING MESSAGE = 'the table, topic, type and columns must not be NULL';
    END IF;
    is_continuous := EXISTS (SELECT FROM "public"._outbox_definitions(p_topic) WHERE relation = p_table);
    IF is_continuous THEN
        EXECUTE format('LOCK TABLE %s', p_table);
        is_continuous := "public"._outbox_fault(p_topic) IS NULL;
    END IF;
    PERFORM "public".outbox_stop_recording(p_table);
    -- The topic passes to this table if its own was dropped, or if this one has taken its name.
    SELECT * INTO earlier FROM "public"._outbox_definitions(p_topic);
    IF FOUND AND (earlier.relation IS NULL OR earlier.definition -> 'names' ? p_table::text) THEN
        PERFORM "public"._outbox_stop(p_topic);
    END IF;
    PERFORM "public"._outbox_check_table(p_table, p_topic, p_type);
    PERFORM "public"._outbox_start(p_table, jsonb_build_object(
        'topic', p_topic,
        'type', p_type,
        'columns', "public"._outbox_list_key(p_table) || "public"._outbox_list_fields(p_table, p_columns),
        'names', ARRAY[p_table::text]));
    PERFORM "public"._outbox_note_call(p_table, p_topic, is_continuous);
END
$$;

COMMENT ON FUNCTION outbox_record_changes IS
    'Record each change of a table as a versioned event, TYPE.saved or TYPE.deleted: table, topic, type, and the '
    'columns of the payload. Another call replaces them. Record the existing rows with `outbox record-rows`.';

-- With this search path, a regclass is printed with its schema, as in the definition.
CREATE FUNCTION outbox_stop_recording(p_table regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    copied name;
BEGIN
    PERFORM "public"._outbox_stop(definition ->> 'topic') FROM "public"._outbox_definitions()
    WHERE coalesce(relation = p_table, definition -> 'names' ->> -1 = p_table::text);
    -- A clone has the triggers of its original.
    FOR copied IN
        SELECT tgname FROM pg_trigger JOIN "public"._outbox_definitions() ON recorder = tgfoid
        WHERE tgrelid = p_table AND tgparentid = 0 AND tgname <> 'outbox_truncate_partition'
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %s', copied, p_table);
    END LOOP;
END
$$;

COMMENT ON FUNCTION outbox_stop_recording IS 'Undo outbox_record_changes, if it was called for this table.';

-- Raises the errors that would otherwise reach the application's next write, or make a copy wrong.
CREATE FUNCTION _outbox_check_table(p_table regclass, p_topic text, p_type text)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    relation pg_class := (SELECT c FROM pg_class c WHERE oid = p_table);
    same_topic regclass := (SELECT d.relation FROM "public"._outbox_definitions(p_topic) d);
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

-- Returns the definition's entries for the primary key.
CREATE FUNCTION _outbox_list_key(p_table regclass) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    entries jsonb;
    width integer;  -- in characters, with the punctuation of a composite key
BEGIN
    SELECT jsonb_agg(jsonb_build_object('name', attname) ORDER BY place),
           sum(atttypmod - 4) FILTER (WHERE atttypid IN ('varchar'::regtype, 'bpchar'::regtype) AND atttypmod > 0)
               + CASE WHEN count(*) > 1 THEN 3 * count(*) + 1 ELSE 0 END
    INTO entries, width
    FROM pg_constraint, unnest(conkey) WITH ORDINALITY AS key (attnum, place) JOIN pg_attribute USING (attnum)
    WHERE conrelid = p_table AND contype = 'p' AND attrelid = p_table;
    IF width > 200 THEN
        RAISE WARNING 'the primary key of table % can have % characters, but an event''s key has at most 200',
            p_table, width USING HINT = 'A write of a row with a longer key will fail.';
    END IF;
    RETURN entries;
END
$$;

-- Returns the definition's entries for the call's columns.
CREATE FUNCTION _outbox_list_fields(p_table regclass, p_columns text[]) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    listed text;
    parts text[];
    generated "char";
    entries jsonb := '[]';
BEGIN
    FOREACH listed IN ARRAY p_columns LOOP
        parts := regexp_match(listed, '^(.+) [Aa][Ss] (.+)$');
        IF parts IS NULL OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = p_table AND attname = listed) THEN
            parts := ARRAY[listed, listed];
        END IF;
        SELECT attgenerated INTO generated FROM pg_attribute
        WHERE attrelid = p_table AND attname = parts[1] AND attnum > 0 AND NOT attisdropped;
        IF NOT FOUND THEN
            RAISE undefined_column USING MESSAGE = format('table %s has no column %L', p_table, parts[1]),
                HINT = 'To keep the field of a renamed column, list it as ''COLUMN AS FIELD''.';
        END IF;
        IF generated = 'v' THEN
            RAISE feature_not_supported USING MESSAGE = format(
                'cannot record the virtual column %L, which triggers cannot read; make it STORED', parts[1]);
        END IF;
        IF entries @> jsonb_build_array(jsonb_build_object('field', parts[2])) THEN
            RAISE duplicate_column USING MESSAGE = format('the field %L is listed twice', parts[2]);
        END IF;
        entries := entries || jsonb_build_object('name', parts[1], 'field', parts[2]);
    END LOOP;
    RETURN entries;
END
$$;

-- Creates a recording's objects. The definition has no marker yet.
CREATE FUNCTION _outbox_start(p_table regclass, p_definition jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    name text := "public"._outbox_recorder_name(p_definition ->> 'topic');
    recorder text := '"public".' || name;
    -- _outbox_stop can leave markers behind.
    generation integer := (
        SELECT coalesce(max(substring(stxname FROM '_([0-9]+)_[0-9]+$')::integer), 0) + 1 FROM pg_statistic_ext
        WHERE stxnamespace = '"public"'::regnamespace AND stxname ~ ('^' || name || '_[0-9]+_[0-9]+$'));
    definition jsonb := p_definition || jsonb_build_object('marker', name || '_' || generation);
    marked record;
    grantee text;
BEGIN
    -- The triggers need this lock, and taking it in two steps could deadlock.
    EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', p_table);
    FOR marked IN
        SELECT 0 AS place, 'true' AS expression
        UNION ALL
        SELECT place, quote_ident(listed) FROM "public"._outbox_columns(p_table, definition)
    LOOP
        EXECUTE format(
            'CREATE STATISTICS "public".%1$I ON (%2$s IS NULL) FROM %3$s; '
            'ALTER STATISTICS "public".%1$I SET STATISTICS 0',
            definition ->> 'marker' || '_' || marked.place, marked.expression, p_table);
    END LOOP;
    definition := "public"._outbox_narrow_casts(p_table, definition);
    PERFORM "public"._outbox_replace_recorder(definition ->> 'topic', "public"._outbox_body(p_table, definition));
    -- Default privileges may have given it to other roles. Writers need no EXECUTE, but a new partition does.
    FOR grantee IN
        SELECT 'PUBLIC'
        UNION
        SELECT a.grantee::regrole::text FROM pg_proc p, aclexplode(proacl) a
        WHERE p.oid = recorder::regproc AND a.grantee NOT IN (0, proowner)
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s', recorder, grantee);
    END LOOP;
    EXECUTE format(
        'GRANT EXECUTE ON FUNCTION %s TO %s', recorder, (SELECT relowner::regrole FROM pg_class WHERE oid = p_table));
    -- The handler makes this a subtransaction. The triggers' xmin then changes even if this transaction alters them.
    BEGIN
        PERFORM "public"._outbox_add_triggers(p_table, recorder);
    EXCEPTION WHEN OTHERS THEN
        RAISE;
    END;
    PERFORM "public"._outbox_write_entry_points(definition ->> 'topic');
END
$$;

-- Creates the reader and the renewer. They run as the role that started the recording, so that a relay needs no
-- privilege on the table. Each checks the role that calls it.
--
-- The reader returns the key and payload of up to p_limit rows, of the table or of one partition. It is STABLE, so it
-- shares the calling statement's snapshot. The settings give the recorder's keys and payloads.
CREATE FUNCTION _outbox_write_entry_points(p_topic text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format($functions$
        DROP FUNCTION IF EXISTS "public".%1$I, "public".%2$I;
        CREATE FUNCTION "public".%1$I(p_limit bigint, p_partition oid DEFAULT NULL)
        RETURNS TABLE (key text, payload text) LANGUAGE plpgsql STABLE SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
        SET extra_float_digits = 1 SET bytea_output = 'hex' SET row_security = off
        AS $body$ BEGIN RETURN QUERY EXECUTE "public"._outbox_rows_query(%3$L, p_partition) USING p_limit; END $body$;
        CREATE FUNCTION "public".%2$I() RETURNS text LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
        AS $body$ BEGIN RETURN "public"._outbox_renew_recorder(%3$L); END $body$;
        GRANT EXECUTE ON FUNCTION "public".%1$I, "public".%2$I TO PUBLIC
    $functions$, "public"._outbox_reader_name(p_topic), "public"._outbox_renewer_name(p_topic), p_topic);
END
$$;

-- The statement triggers record all of a statement's rows at once. The row trigger takes their place in these cases:
--
-- * A statement that names a partition or a parent does not fire the table's statement triggers.
-- * A deferrable key orders two transactions with the same key only when it is checked.
-- * Above READ COMMITTED, a row must be found by its location; see _outbox_steps.
-- * A subscription fires only row triggers.
CREATE FUNCTION _outbox_add_triggers(p_table regclass, p_recorder text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    row_trigger text := 'CREATE %s outbox_changes AFTER INSERT OR UPDATE OR DELETE ON %s %s EXECUTE FUNCTION %s()';
    is_subscribed boolean := "public"._outbox_is_subscribed(p_table);
    part regclass;
    name name;
BEGIN
    IF (SELECT condeferrable FROM pg_constraint WHERE conrelid = p_table AND contype = 'p') THEN
        EXECUTE format(row_trigger, 'CONSTRAINT TRIGGER', p_table, 'INITIALLY DEFERRED FOR EACH ROW', p_recorder);
    ELSIF is_subscribed OR p_table IN (SELECT partrelid FROM pg_partitioned_table)
        OR p_table IN (SELECT inhrelid FROM pg_inherits)
    THEN
        EXECUTE format(row_trigger, 'TRIGGER', p_table, 'FOR EACH ROW', p_recorder);
    ELSE
        EXECUTE format(row_trigger, 'TRIGGER', p_table,
            $when$FOR EACH ROW WHEN (NOT starts_with(current_setting('transaction_isolation'), 'read'))$when$,
            p_recorder);
        EXECUTE format($triggers$
            CREATE TRIGGER outbox_inserts AFTER INSERT ON %1$s
                REFERENCING NEW TABLE new_rows EXECUTE FUNCTION %2$s();
            CREATE TRIGGER outbox_updates AFTER UPDATE ON %1$s
                REFERENCING OLD TABLE old_rows NEW TABLE new_rows EXECUTE FUNCTION %2$s();
            CREATE TRIGGER outbox_deletes AFTER DELETE ON %1$s
                REFERENCING OLD TABLE old_rows EXECUTE FUNCTION %2$s()
        $triggers$, p_table, p_recorder);
    END IF;
    FOR part IN SELECT "public"._outbox_members(p_table) LOOP
        name := CASE part WHEN p_table THEN 'outbox_truncate' ELSE 'outbox_truncate_partition' END;
        EXECUTE format(
            'CREATE OR REPLACE TRIGGER %s BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s()', name, part, p_recorder);
        IF is_subscribed THEN
            EXECUTE format(
                'ALTER TABLE %s ENABLE ALWAYS TRIGGER outbox_changes, ENABLE ALWAYS TRIGGER %s', part, name);
        END IF;
    END LOOP;
END
$$;

-- Drops the objects of a topic's recording.
CREATE FUNCTION _outbox_stop(p_topic text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    recording record;
    marker name;
BEGIN
    SELECT * INTO recording FROM "public"._outbox_definitions(p_topic);
    IF NOT pg_has_role(recording.owner, 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'role %s started recording table %s, so only that role can stop or change it',
            recording.owner, coalesce(recording.relation::text, recording.definition -> 'names' ->> -1));
    END IF;
    IF recording.relation IS NOT NULL THEN
        -- Writers lock a table before its partitions. The DROP would take the opposite order.
        EXECUTE format('LOCK TABLE %s', recording.relation);
        PERFORM "public"._outbox_note_shape(p_topic) WHERE "public"._outbox_can_note();
    END IF;
    -- A marker can belong to the role that last changed its column's type.
    FOR marker IN
        SELECT stxname FROM pg_statistic_ext
        WHERE stxrelid = recording.relation AND starts_with(stxname, "public"._outbox_recorder_name(p_topic))
            AND pg_has_role(stxowner, 'USAGE') AND stxnamespace = '"public"'::regnamespace
    LOOP
        EXECUTE format('DROP STATISTICS "public".%I', marker);
    END LOOP;
    EXECUTE format('DROP FUNCTION %s CASCADE', recording.recorder);  -- with its triggers
    EXECUTE format('DROP FUNCTION IF EXISTS "public".%I, "public".%I',
        "public"._outbox_reader_name(p_topic), "public"._outbox_renewer_name(p_topic));
END
$$;


-- Writes --------------------------------------------------------------------------------------------------------------

-- Invariant: a row's state is read, and its version is taken, while the row is locked. The highest version of a key
-- therefore has its newest state.
--
-- A transaction's snapshot can be older than the table's last migration. These functions therefore take the columns'
-- names and types from PostgreSQL's catalog cache, which is current, and not from pg_attribute.
--
-- p_row is a value of the table's row type, which can be NULL.

-- Returns SQL for today's columns of a row r. The key is NULL if one of its columns was dropped.
--
-- Decimals become strings, because a JSON parser would round them to floats. So do the values that a cast could change.
-- A dropped field is left out.
CREATE FUNCTION _outbox_expressions(
    p_row anyelement, p_table regclass, p_definition jsonb,
    OUT key text, OUT payload text, OUT same_key text, OUT key_columns text[], OUT columns text[]
) LANGUAGE plpgsql AS $$
DECLARE
    entry record;
    name text;
    type regtype;
    base regtype;
    form record;
    value text;
    key_values text[] := '{}';
    has_plain_key boolean := true;
    mark text;
    label text;
    fields text := '';
BEGIN
    FOR entry IN
        SELECT listed ->> 'name' AS name, listed ->> 'field' AS field, place
        FROM jsonb_array_elements(p_definition -> 'columns') WITH ORDINALITY AS entries (listed, place)
    LOOP
        name := "public"._outbox_column_name(
            p_table, entry.name, p_definition ->> 'marker' || '_' || entry.place, entry.field IS NULL);
        IF name IS NULL AND entry.field IS NULL THEN
            RETURN;
        END IF;
        CONTINUE WHEN name IS NULL;
        -- COALESCE resolves a domain to its base type.
        EXECUTE format('SELECT pg_typeof(($1).%1$I), pg_typeof(coalesce(($1).%1$I, NULL))', name)
        INTO type, base USING p_row;
        form := "public"._outbox_type_form(type, base);
        value := format('to_json(r.%I%s)', name, form.json_casts);
        mark := NULL;
        IF NOT "public"._outbox_has_json_cast(base) THEN
            mark := "public"._outbox_mark(format('r.%I', name), base);
        ELSE
            -- concat uses the type's output function, and no cast.
            value := format('to_json(CASE WHEN num_nulls(r.%1$I) = 0 THEN concat(r.%1$I) END)', name);
        END IF;
        columns := columns || name;
        IF entry.field IS NULL THEN
            key_columns := key_columns || name;
            key_values := key_values || value;
            has_plain_key := has_plain_key AND form.is_plain;
            same_key := concat_ws(' AND ', same_key, format(
                'r.%1$I%2$s %3$s changed.c%4$s%2$s', name, form.key_cast, form.equals, entry.place));
        ELSE
            label := concat(CASE WHEN fields <> '' THEN ',' END, to_json(entry.field));
            IF mark IS NULL THEN
                fields := fields || format('%L, ', label || ':');
            ELSE
                fields := fields || format('%L, %s, %L, ', label, mark, ':');
            END IF;
            fields := fields || format('coalesce(%s::text, %L), ', value, 'null');
        END IF;
    END LOOP;
    key := CASE
        WHEN cardinality(key_values) > 1 THEN
            format($composite$('[' || %s || ']')$composite$, array_to_string(key_values, $comma$ || ',' || $comma$))
        WHEN has_plain_key THEN format('r.%I::text', key_columns[1])
        ELSE format($single$(%s #>> '{}')$single$, key_values[1])
    END || ' COLLATE "C"';
    -- Other values that are equal can still be different keys, as with citext.
    IF NOT has_plain_key THEN
        same_key := format('%s AND %s = changed.key', same_key, key);
    END IF;
    payload := format($object$array_to_string(ARRAY['{', %s'}'], '')$object$, fields);
END
$$;

-- Returns SQL for the mark between a field's name and its colon, or NULL if the type needs none. A mark tells a kept
-- copy what JSON cannot express. It is whitespace, so that every other reader gets the same payload as without it.
--
-- one tab   The value has type json or jsonb, or is a one-dimensional array of those, and contains no SQL NULL.
--           Other values of these two types need no mark, so only JSON null has one.
-- two tabs  The field does not determine the value, so a copy must not store it as an array or a composite value.
CREATE FUNCTION _outbox_mark(p_value text, p_base regtype) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE
    output regproc;
    element_output regproc;
    has_other_bounds text := format($bounds$strpos(replace(array_dims(%s), '[1:', ''), '[') > 0$bounds$, p_value);
    is_ambiguous text := format('NOT "public"._outbox_survives_json(coalesce(%s, NULL))', p_value);
BEGIN
    IF p_base IN ('json'::regtype, 'jsonb'::regtype) THEN
        RETURN format($mark$CASE WHEN %s_typeof(%s) = 'null' THEN chr(9) END$mark$,
            (SELECT typname FROM pg_type WHERE oid = p_base), p_value);
    END IF;
    -- A domain has the output function of its base type.
    SELECT t.typoutput, element.typoutput INTO output, element_output
    FROM pg_type t LEFT JOIN pg_type element ON element.oid = t.typelem WHERE t.oid = p_base;
    IF output NOT IN ('array_out'::regproc, 'record_out'::regproc) THEN
        RETURN NULL;
    ELSIF element_output IN ('json_out'::regproc, 'jsonb_out'::regproc) THEN
        RETURN format(
            'CASE WHEN array_ndims(%1$s) = 1 AND NOT %2$s AND num_nulls(VARIADIC %1$s) = 0 THEN chr(9) '
            'WHEN %3$s THEN repeat(chr(9), 2) END', p_value, has_other_bounds, is_ambiguous);
    ELSIF element_output NOT IN ('array_out'::regproc, 'record_out'::regproc) THEN
        is_ambiguous := has_other_bounds;
    END IF;
    RETURN format('CASE WHEN %s THEN repeat(chr(9), 2) END', is_ambiguous);
END
$$;

-- Returns whether parsing a value's JSON gives the value again. A composite type can change without a change of the
-- table, so a recorder's statements must not name its attributes.
CREATE FUNCTION _outbox_survives_json(p_value anyelement) RETURNS boolean
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN concat(ROW(p_value)) = concat(json_populate_record(ROW(p_value), json_build_object('f1', p_value)));
EXCEPTION
    WHEN data_exception OR syntax_error OR internal_error THEN  -- hstore raises the last before PostgreSQL 16
        RETURN false;
    WHEN OTHERS THEN  -- as from a domain's constraint, which says nothing about JSON and must not fail the write
        RETURN NULL;
END
$$;

-- Returns the name of an entry's column, or NULL if it was dropped.
CREATE FUNCTION _outbox_column_name(p_table regclass, p_listed text, p_marker text, p_is_key boolean)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    expression text := (pg_get_statisticsobjdef_expressions("public"._outbox_find_marker(p_marker)))[1];
    marked text := (parse_ident(ltrim(expression, '('), strict => false))[1];
BEGIN
    IF marked = p_listed OR p_is_key AND marked IS NOT NULL THEN
        RETURN marked;
    END IF;
    PERFORM has_column_privilege(p_table, p_listed, 'SELECT');  -- fails if there is no such column
    RETURN p_listed;
EXCEPTION WHEN undefined_column THEN
    RETURN marked;
END
$$;

CREATE FUNCTION _outbox_find_marker(p_marker text) RETURNS oid LANGUAGE plpgsql AS $$
BEGIN
    RETURN (pg_get_object_address('statistics object', parse_ident('"public"') || p_marker, '{}')).objid;
EXCEPTION WHEN undefined_object THEN
    RETURN NULL;
END
$$;

-- Returns the SQL that encodes and compares a type's values. An extension may keep its operator in its own schema, and
-- a domain over an enum has none. Each value of a plain type has one text, which is also that of its JSON.
CREATE FUNCTION _outbox_type_form(
    p_type regtype, p_base regtype, OUT json_casts text, OUT key_cast text, OUT equals text, OUT is_plain boolean
) LANGUAGE plpgsql STABLE AS $$
DECLARE
    base pg_type;
    brackets text := '';
BEGIN
    is_plain := p_base = ANY ('{smallint,integer,bigint,uuid}'::regtype[]);
    SELECT * INTO base FROM pg_type WHERE oid = p_base;
    WHILE base.typtype = 'd' OR base.typelem <> 0 LOOP
        IF base.typtype = 'd' THEN
            SELECT * INTO base FROM pg_type WHERE oid = base.typbasetype;
        ELSE
            brackets := '[]';
            SELECT * INTO base FROM pg_type WHERE oid = base.typelem;
        END IF;
    END LOOP;
    json_casts := CASE WHEN base.oid IN ('numeric'::regtype, 'money'::regtype)
        THEN format('::numeric%1$s::text%1$s', brackets) END;
    key_cast := CASE WHEN base.typtype = 'e' AND base.oid <> p_type THEN '::' || base.oid::regtype || brackets END;
    SELECT format('OPERATOR(%s.=)', coalesce(min(opcnamespace::regnamespace::text), 'pg_catalog')) INTO equals
    FROM pg_opclass JOIN pg_am m ON m.oid = opcmethod
    WHERE amname = 'btree' AND opcdefault AND opcintype = base.oid AND brackets = '';
END
$$;

-- Returns whether the current role can read all of the table's rows.
CREATE FUNCTION _outbox_can_read(p_table regclass, p_schema text) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_table, 'SELECT') AND has_schema_privilege(p_schema, 'USAGE')
        AND NOT row_security_active(p_table)
$$;

-- Returns whether the current role can insert events. It may have only an outbox_record that is SECURITY DEFINER.
CREATE FUNCTION _outbox_can_insert() RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_column_privilege('"public".outbox'::regclass, 'data', 'INSERT')
$$;

-- As in outbox_record.
CREATE FUNCTION _outbox_payload_limit() RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT coalesce(pg_size_bytes(nullif(current_setting('outbox.max_payload_bytes', true), '')), 1048576)
$$;

-- Raises the error for a row that exceeds a limit.
CREATE FUNCTION _outbox_refuse(p_table text, p_key text, p_data bytea) RETURNS bytea LANGUAGE plpgsql AS $$
BEGIN
    IF length(p_key) NOT BETWEEN 1 AND 200 THEN
        RAISE check_violation USING
            MESSAGE = format(
                'cannot record row %L of table %s: its key has %s characters, but the rule outbox_key_length allows '
                '1 to 200', left(p_key, 200), p_table, length(p_key)),
            CONSTRAINT = 'outbox_key_length', TABLE = 'outbox';
    END IF;
    RAISE check_violation USING
        MESSAGE = format(
            'cannot record row %L of table %s: the payload has %s bytes, more than the limit of %s',
            p_key, p_table, octet_length(p_data), "public"._outbox_payload_limit()),
        HINT = 'List fewer columns, or raise the limit with SET LOCAL outbox.max_payload_bytes.',
        CONSTRAINT = 'outbox_payload_size', TABLE = 'outbox';
END
$$;

-- Returns a statement that records an event for each row of p_rows, all with one version. The rows have distinct keys.
-- p_payload is NULL for a deletion. No copy can have an invalid key, so its deletion is omitted. So is a row whose key
-- is NULL, which a former key allows.
CREATE FUNCTION _outbox_insert_events(p_table regclass, p_definition jsonb, p_rows text, p_payload text)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT format(
        CASE WHEN "public"._outbox_can_insert()
            THEN $insert$INSERT INTO "public".outbox (topic, type, key, version, data, event_id)
                SELECT %L, %s, key, %s, %s, "public"._outbox_new_id() %s$insert$
            ELSE $call$SELECT "public".outbox_record(%L, %s, p_key => key, p_version => %s,
                p_payload => convert_from(%s, 'UTF8')::json) %s$call$
        END,
        p_definition ->> 'topic',
        format('CASE WHEN data IS NULL THEN %L ELSE %L END', type || '.deleted', type || '.saved'),
        '(SELECT "public"._outbox_next_version())',
        format($data$
                    CASE WHEN NOT is_valid OR octet_length(data) > "public"._outbox_payload_limit()
                        THEN "public"._outbox_refuse(%L, key, data) ELSE coalesce(data, '{}') END$data$, p_table),
        format($source$
                FROM (SELECT key, length(key) BETWEEN 1 AND 200 AS is_valid, convert_to(%s, 'UTF8') AS data
                      FROM (%s) changed OFFSET 0) states
                WHERE is_valid OR NOT is_valid AND data IS NOT NULL$source$, p_payload, p_rows))
    FROM (SELECT p_definition ->> 'type' AS type) definition
$$;

-- Returns the steps that record changes of the table as it is now. A table that has lost a key column has none.
--
-- choices      for each level and operation of a trigger, a query without SELECT for the name of a statement, or NULL
-- statements   the statements by name. For a row trigger, p_row_source defines old_rows and new_rows.
-- columns      the columns that they read
-- can_look_up  whether they read the table. Only then does each change of the table discard their plans.
--
-- A changed row is read again, because other triggers may have changed it since. The trigger's own row serves if the
-- role cannot read the table, or if the key has lost its index.
CREATE FUNCTION _outbox_steps(p_row anyelement, p_table regclass, p_definition jsonb, p_row_source text,
    OUT choices jsonb, OUT statements jsonb, OUT columns text[], OUT can_look_up boolean
) LANGUAGE plpgsql AS $$
DECLARE
    sql record := "public"._outbox_expressions(p_row, p_table, p_definition);
    lookup text := format('SELECT %s FROM %s r WHERE %s', sql.payload, p_table, sql.same_key);
    state text := format('(%s LIMIT 1)', lookup);
    -- A key has two visible rows if another transaction has deleted the earlier one since the snapshot. At
    -- SERIALIZABLE, a scan of the index would also make concurrent inserts of nearby keys fail.
    located_state text := format('coalesce((%s AND r.ctid = changed.location), %s)', lookup, state);
    own_payload text := 'NULL::text';
    lists record;
    old_rows text;
    new_rows text;
    changed_rows text;
    record_old text;
    record_new text;
    record_located text;
    new_row_choice text := $choice$CASE WHEN starts_with(current_setting('transaction_isolation'), 'read')
                THEN 'new row' ELSE 'located row' END$choice$;
BEGIN
    IF sql.key IS NULL THEN
        RETURN;
    END IF;
    columns := sql.columns;
    can_look_up := "public"._outbox_can_read(p_table, (parse_ident(p_table::text))[1]) AND EXISTS (
        SELECT FROM pg_constraint WHERE conrelid = p_table AND contype = 'p' AND sql.key_columns @> ARRAY(
            SELECT (pg_identify_object_as_address('pg_class'::regclass, p_table, attnum)).object_names[3]
            FROM unnest(conkey) AS attnum));
    IF NOT can_look_up THEN
        own_payload := sql.payload;
        state := 'payload';
        located_state := 'payload';
    END IF;
    SELECT string_agg(format('r.%I AS c%s', name, place), ', ') AS numbered,
           string_agg(format('coalesce(n.c%1$s, o.c%1$s) AS c%1$s', place), ', ') FILTER (WHERE is_key) AS either_key,
           format(image, string_agg('o.c' || place, ', '), string_agg('n.c' || place, ', ')) AS numbered_differ,
           format(image, string_agg(before, ', '), string_agg(after, ', ')) AS rows_differ,
           format(image, string_agg(before, ', ') FILTER (WHERE is_key), string_agg(after, ', ') FILTER (WHERE is_key))
               AS keys_differ
    INTO lists
    FROM unnest(sql.columns) WITH ORDINALITY AS listed (name, place), LATERAL (
        SELECT place <= cardinality(sql.key_columns) AS is_key, 'old.' || quoted AS before, 'new.' || quoted AS after,
               'record_image_ne(ROW(%s), ROW(%s))' AS image
        FROM concat('"', replace(name, '"', '""'), '"') AS quoted) parts  -- %I leaves PL/pgSQL's keywords unquoted
    GROUP BY image;
    old_rows := format('SELECT %s AS key, NULL::text AS payload, %s FROM old_rows r', sql.key, lists.numbered);
    new_rows := format('%s AS key, %s AS payload, %s FROM new_rows r', sql.key, own_payload, lists.numbered);
    -- Cascades can change a row several times in one statement.
    changed_rows := format($changed$
                SELECT DISTINCT ON (n.key IS NOT NULL, key) key, n.payload, %s
                FROM (%s) o FULL JOIN (SELECT %s) n USING (key)
                WHERE %s ORDER BY n.key IS NOT NULL, key$changed$,
        lists.either_key, old_rows, new_rows, lists.numbered_differ);
    record_old := "public"._outbox_insert_events(p_table, p_definition, old_rows, state);
    record_new := "public"._outbox_insert_events(p_table, p_definition, 'SELECT ' || new_rows, state);
    record_located := "public"._outbox_insert_events(
        p_table, p_definition, 'SELECT r.ctid AS location, ' || new_rows, located_state);
    statements := jsonb_build_object(
        'old rows', record_old,
        'new rows', record_new,
        'changed rows', "public"._outbox_insert_events(p_table, p_definition, changed_rows, state),
        'old row', p_row_source || record_old,
        'new row', p_row_source || record_new,
        'located row', p_row_source || record_located,
        'both rows', concat(p_row_source, record_old, '; ', p_row_source, record_located));
    choices := jsonb_build_object(
        'STATEMENT INSERT', $choice$'new rows' FROM new_rows LIMIT 1$choice$,
        'STATEMENT DELETE', $choice$'old rows' FROM old_rows LIMIT 1$choice$,
        -- This cross join ends at once, because two rows differ in their keys. One row with the same key is simpler.
        'STATEMENT UPDATE', format($choice$
                CASE WHEN %s OR EXISTS (TABLE new_rows OFFSET 1) THEN 'changed rows' ELSE 'new rows' END
                FROM old_rows old, new_rows new WHERE %s LIMIT 1$choice$, lists.keys_differ, lists.rows_differ),
        'ROW INSERT', new_row_choice,
        'ROW DELETE', $choice$'old row'$choice$,
        -- The plan holds the columns' types. The constant makes PostgreSQL discard it when the table changes.
        'ROW UPDATE', format(
            $choice$(CASE WHEN %L::regclass IS NULL THEN NULL WHEN %s THEN 'both rows' WHEN %s THEN %s END)$choice$,
            p_table, lists.keys_differ, lists.rows_differ, new_row_choice));
END
$$;

-- Returns a hash of what the steps depend on: the columns' names and types, the primary key, and the mark. It contains
-- no OID, so equal schemas have equal recorders. Each new session calls it, so it runs few queries.
--
-- IMMUTABLE lets a recorder evaluate this only when it makes a plan. That is safe because its argument is a regclass
-- constant: PostgreSQL discards such a plan at each change of the table.
CREATE FUNCTION _outbox_digest(p_table regclass, p_definition jsonb) RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    entry jsonb;
    name text;
    columns text;
BEGIN
    FOR place IN 1..jsonb_array_length(p_definition -> 'columns') LOOP
        entry := p_definition -> 'columns' -> (place - 1);
        name := "public"._outbox_column_name(
            p_table, entry ->> 'name', p_definition ->> 'marker' || '_' || place, NOT entry ? 'field');
        CONTINUE WHEN name IS NULL;
        EXECUTE format(
            'SELECT concat($1, $2, pg_typeof((NULL::%1$s).%2$I), pg_typeof(coalesce((NULL::%1$s).%2$I, NULL)))',
            p_table, name)
        INTO columns USING columns, place || name;
    END LOOP;
    RETURN hashtextextended(concat(
        columns,
        ARRAY(SELECT (pg_identify_object_as_address('pg_class'::regclass, p_table, unnest(conkey))).object_names[3]
              FROM pg_constraint WHERE conrelid = p_table AND contype = 'p'),
        "public"._outbox_is_marked(p_table, p_definition),
        "public"._outbox_can_insert()), 0);
END
$$;

-- Returns a recorder's body, with a copy of the steps for the table as it is now. psql's \sf shows a recorder.
--
-- PostgreSQL caches the plans of that copy. If it no longer fits, the recorder executes new steps, which is slower but
-- right. Each transaction prepares each expression again, so the usual path has few.
CREATE FUNCTION _outbox_body(p_table regclass, p_definition jsonb) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    definition text := replace(p_definition::text, '$', '\u0024');
    row_source text := 'WITH old_rows AS NOT MATERIALIZED (SELECT %s.*), '
        'new_rows AS NOT MATERIALIZED (SELECT %s.*, %s AS ctid) ';
    steps record;
    digest bigint;
    cached text;
BEGIN
    EXECUTE format('SELECT * FROM "public"._outbox_steps(NULL::%s, $1, $2, $3)', p_table)
    INTO steps USING p_table, p_definition, format(row_source, 'OLD', 'NEW', 'NEW.ctid');
    IF steps.can_look_up AND "public"._outbox_can_insert() THEN
        EXECUTE 'SELECT "public"._outbox_digest($1, $2)' INTO digest USING p_table, p_definition;
        cached := format($cached$
    IF root::text = %1$L AND "public"._outbox_can_read(root, %2$L) THEN
        IF "public"._outbox_digest(%1$L, %3$L) = %4$L AND TG_OP <> 'TRUNCATE' THEN
            CASE TG_LEVEL || ' ' || TG_OP%5$s
            END CASE;
            CASE choice%6$s
            ELSE
            END CASE;
            RETURN NULL;
        END IF;
    END IF;$cached$,
            p_table,
            (parse_ident(p_table::text))[1],
            definition,
            digest,
            (SELECT string_agg(format(E'\n            WHEN %L THEN choice := %s;', key, value), ''
                               ORDER BY key COLLATE "C" DESC)
             FROM jsonb_each_text(steps.choices)),
            (SELECT string_agg(format(E'\n            WHEN %L THEN %s;', key, value), ''
                               ORDER BY key <> 'new rows', key COLLATE "C" DESC)
             FROM jsonb_each_text(steps.statements)));
    END IF;
    RETURN format($body$
#variable_conflict use_column
DECLARE
    root regclass := coalesce(pg_partition_root(TG_RELID), TG_RELID);
    choice text;
BEGIN
    IF NOT starts_with(current_setting('transaction_isolation'), 'read') THEN
        IF TG_LEVEL = 'STATEMENT' AND TG_OP <> 'TRUNCATE' THEN
            RETURN NULL;
        END IF;
    END IF;%2$s
    DECLARE
        definition jsonb := $definition$%1$s$definition$;
        steps record;
    BEGIN
        IF NOT "public"._outbox_is_marked(root, definition) THEN
            PERFORM "public"._outbox_flag(definition, '{gap}') WHERE "public"._outbox_is_marked(TG_RELID, definition);
            RETURN NULL;
        END IF;
        IF TG_OP = 'TRUNCATE' THEN
            PERFORM "public"._outbox_truncate(NEW, root, definition, TG_RELID);
            RETURN NULL;
        END IF;
        steps := "public"._outbox_steps(NEW, root, definition, %3$L);
        IF steps.choices IS NOT NULL THEN
            EXECUTE format('SELECT (SELECT %%s) FROM (SELECT ($1).*) old, (SELECT ($2).*) new',
                steps.choices ->> (TG_LEVEL || ' ' || TG_OP))
            INTO choice USING OLD, NEW;
        END IF;
        IF choice IS NOT NULL THEN
            EXECUTE steps.statements ->> choice USING OLD, NEW, NEW.ctid;
        END IF;
        IF steps.choices IS NULL OR choice IS NOT NULL AND NOT steps.can_look_up THEN
            PERFORM "public"._outbox_flag(definition, '{gap}');
        END IF;
    END;
    RETURN NULL;
END
$body$, definition, cached, format(row_source, '($1)', '($2)', '$3'));
END
$$;

-- The settings make keys and payloads independent of the writer's session; `outbox record-rows` copies them. A plan
-- that was cached for one row of an empty table must also suit a bulk load, as index scans and sorts do.
CREATE FUNCTION _outbox_replace_recorder(p_topic text, p_body text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format($function$
        CREATE OR REPLACE FUNCTION "public".%I() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
        SET extra_float_digits = 1 SET bytea_output = 'hex'
        SET enable_seqscan = off SET enable_hashjoin = off SET jit = off
        AS %L
    $function$, "public"._outbox_recorder_name(p_topic), p_body);
END
$$;

-- Returns whether this is the recorded table, and not a clone or another table to which a role has attached the
-- recorder.
CREATE FUNCTION _outbox_is_marked(p_table regclass, p_definition jsonb) RETURNS boolean LANGUAGE sql AS $$
    SELECT (right(marker, length(ending)) = ending) IS TRUE
    FROM pg_get_statisticsobjdef("public"._outbox_find_marker(p_definition ->> 'marker' || '_0')) AS marker,
         concat(' FROM ', p_table) AS ending
$$;

-- Records the deletion of the rows of p_truncated, and of its partitions that have no TRUNCATE trigger of their own.
CREATE FUNCTION _outbox_truncate(p_row anyelement, p_table regclass, p_definition jsonb, p_truncated regclass)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    key text := ("public"._outbox_expressions(p_row, p_table, p_definition)).key;
    recorder regproc := '"public".' || "public"._outbox_recorder_name(p_definition ->> 'topic');
    part regclass;
    parts oid[] := ARRAY(
        SELECT member FROM "public"._outbox_members(p_truncated) AS member
        WHERE member = p_truncated OR NOT EXISTS (
            SELECT FROM pg_trigger
            WHERE tgrelid = member AND tgname = 'outbox_truncate_partition' AND tgfoid = recorder));
BEGIN
    IF key IS NULL THEN
        PERFORM "public"._outbox_flag(p_definition, '{gap}');
        RETURN;
    END IF;
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'cannot record a TRUNCATE of table %s above READ COMMITTED, because it also removes rows that the '
            'transaction cannot see; use DELETE, or begin with SET TRANSACTION ISOLATION LEVEL READ COMMITTED',
            p_table);
    END IF;
    IF row_security_active(p_table) THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'cannot record a TRUNCATE of table %s, because row-level security hides rows from role %I; use DELETE',
            p_table, current_user);
    END IF;
    FOREACH part IN ARRAY parts LOOP
        EXECUTE "public"._outbox_insert_events(
            p_table, p_definition, format('SELECT %s AS key FROM ONLY %s r', key, part), 'NULL');
    END LOOP;
    IF p_table IN (SELECT partrelid FROM pg_partitioned_table) THEN
        PERFORM "public"._outbox_flag_truncated(p_definition, parts);
    END IF;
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

-- As in outbox_record, the ID is a UUIDv7: the milliseconds, the version and the fraction of the millisecond (RFC 9562,
-- method 3), and then the second half of a UUIDv4. Consumers take the order of a key's events from their IDs, so a
-- random fraction would make two quick changes look like a reused version.
--
-- This is one expression, so that statements inline it. The time is counted in 4096ths of a millisecond.
CREATE FUNCTION _outbox_new_id() RETURNS uuid LANGUAGE sql AS $$
    SELECT (
        overlay(lpad(to_hex((date_part('epoch', clock_timestamp()) * 4096000)::bigint), 15, '0')
            PLACING '7' FROM 13 FOR 0)
        || right(gen_random_uuid()::text, 18))::uuid
$$;


-- Default privileges may withhold EXECUTE. The public functions and the tables decide what a role can do.
GRANT EXECUTE ON FUNCTION
    _outbox_recorder_name, _outbox_reader_name, _outbox_renewer_name, _outbox_definitions, _outbox_columns,
    _outbox_has_json_cast, _outbox_members, _outbox_is_subscribed, _outbox_check_table,
    _outbox_list_key, _outbox_list_fields, _outbox_start, _outbox_write_entry_points, _outbox_add_triggers,
    _outbox_stop, _outbox_expressions, _outbox_column_name, _outbox_find_marker, _outbox_type_form, _outbox_can_read,
    _outbox_can_insert, _outbox_payload_limit, _outbox_refuse, _outbox_insert_events, _outbox_steps, _outbox_digest,
    _outbox_body, _outbox_replace_recorder, _outbox_is_marked, _outbox_truncate, _outbox_next_version, _outbox_new_id,
    _outbox_mark, _outbox_survives_json
TO PUBLIC;
