"""Let recorded tables pass migrations, record a statement's rows at once, and be read in snapshots.

``recorded_tables.sql`` explains the functions. `outbox_rules` changes so that a bulk insert needs constant memory.

The existing recordings are converted. One that cannot be converted keeps the objects of outbox_0016, and works as
before until `outbox_record_changes` is called for it again. `outbox.postgres.conversions` calls `conversion_step`.
"""

from alembic import op

revision = "outbox_0018"
down_revision = "outbox_0017"
branch_labels = None
depends_on = None

TABLES = """
    CREATE TABLE IF NOT EXISTS {s}.outbox_recordings (
        topic        text    NOT NULL PRIMARY KEY,
        name         text    NOT NULL,
        shape        jsonb   NOT NULL,
        stale        text,
        is_filled    boolean NOT NULL DEFAULT true,
        is_repairing boolean NOT NULL DEFAULT false,
        stopped      text,
        repaired     bigint  NOT NULL DEFAULT 0,
        listed       bigint  NOT NULL DEFAULT 0
    );
    CREATE TABLE IF NOT EXISTS {s}.outbox_snapshots (
        topic    text        NOT NULL,
        floor    bigint      NOT NULL,
        position bigint      NOT NULL,
        entries  integer     NOT NULL,
        data     bytea       NOT NULL,
        read_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
        CONSTRAINT outbox_snapshots_pkey PRIMARY KEY (topic, floor, position)
    );
    ALTER TABLE {s}.outbox_snapshots ALTER data SET STORAGE EXTERNAL
"""

#: Existing roles keep working: those that read the outbox read outbox_recordings, and those that record events write
#: it. Those that seal batches take snapshots.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        granted record;
    BEGIN
        FOR granted IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee,
                   CASE privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS allowed
            FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attname = 'data',
                 aclexplode(coalesce(relacl, acldefault('r', relowner)) || attacl)
            WHERE c.oid = '{s}.outbox'::regclass AND privilege_type IN ('SELECT', 'INSERT')
                AND grantee <> (SELECT relowner FROM pg_class WHERE oid = '{s}.outbox_recordings'::regclass)
        LOOP
            EXECUTE format('GRANT %s ON {s}.outbox_recordings TO %s', granted.allowed, granted.grantee);
        END LOOP;
        FOR granted IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(relacl, acldefault('r', relowner)))
            WHERE c.oid = '{s}.outbox_batch'::regclass AND privilege_type = 'INSERT'
                AND grantee <> (SELECT relowner FROM pg_class WHERE oid = '{s}.outbox_snapshots'::regclass)
        LOOP
            EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON {s}.outbox_snapshots TO %s', granted.grantee);
        END LOOP;
    END
    $copy_grants$
"""

#: The recordings of outbox_0016 whose triggers are whole.
CONVERTIBLE = """
    SELECT tgrelid::regclass AS relation, pg_get_userbyid(proowner) AS owner, topic, type, tgenabled,
           nullif(obj_description(p.oid, 'pg_proc'), tgrelid::regclass::text) AS first_name
    FROM pg_proc p JOIN pg_trigger ON tgfoid = p.oid AND tgname = 'outbox_changes' AND tgparentid = 0,
         {s}._outbox_definition(tgrelid)
    WHERE pronamespace = '{s}'::regnamespace AND proname ~ '^_outbox_changes_'
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = p.oid AND tgenabled IN ('D', 'R'))
        AND 1 = (SELECT count(*) FROM pg_trigger WHERE tgfoid = p.oid AND tgname = 'outbox_truncate')
"""

#: Locks all the tables before a transaction converts them. The application may lock them in any order.
#:
#: The first lock of an attempt waits as long as the caller allows, because no other is held yet. The others must be
#: granted before a statement that queues behind the first looks for a deadlock. If one is not, the attempt releases
#: them all, and the next attempt begins with that table.
LOCK_ALL = """
    DO $lock_all$
    DECLARE
        attempts constant integer := 20;
        own_role text := current_setting('role');
        own_path text := current_setting('search_path');
        own_timeout text := current_setting('lock_timeout');
        deadline timestamptz;
        is_first boolean;
        blocked regclass;
        recording record;
    BEGIN
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        FOR attempt IN 1..attempts LOOP
            deadline := clock_timestamp() + current_setting('deadlock_timeout')::interval / 4;
            is_first := true;
            BEGIN
                FOR recording IN {convertible} ORDER BY tgrelid = blocked DESC, tgrelid LOOP
                    BEGIN
                        PERFORM set_config('role', recording.owner, true);
                        EXECUTE format('LOCK TABLE %s', recording.relation);
                        PERFORM set_config('role', own_role, true);
                        is_first := false;
                        PERFORM set_config('lock_timeout',
                            greatest(1, ceil(date_part('epoch', deadline - clock_timestamp()) * 1000))::text, true);
                    EXCEPTION WHEN insufficient_privilege THEN
                        NULL;  -- the conversion reports it
                    END;
                END LOOP;
                PERFORM set_config('lock_timeout', own_timeout, true);
                PERFORM set_config('search_path', own_path, true);
                RETURN;
            EXCEPTION WHEN lock_not_available THEN
                blocked := recording.relation;
                EXIT WHEN is_first;
            END;
            PERFORM pg_sleep(0.1);  -- lets the queued statements finish
        END LOOP;
        RAISE lock_not_available USING TABLE = blocked::text,
            MESSAGE = format('cannot lock the recorded table %s, because other transactions are using it', blocked),
            HINT = 'Migrate again, or run `outbox migrate`, which locks one recorded table at a time.';
    END
    $lock_all$
"""

#: Each table is locked while its triggers are exchanged, so no write is missed. The role that recorded it does that.
#:
#: The old key and payload functions hold their columns' numbers in order, and the payload of NULL has the fields. The
#: existing rows count as recorded, because nothing tells whether they were.
CONVERT = r"""
    DO $convert$
    DECLARE
        converts_one constant boolean := {converts_one};
        own_role text := current_setting('role');
        own_path text := current_setting('search_path');
        own_messages text := current_setting('client_min_messages');
        recording record;
        fields text[];
        columns jsonb;
        name name;
    BEGIN
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        PERFORM set_config('client_min_messages', 'warning', true);
        FOR recording IN {convertible} ORDER BY tgrelid LOOP
            BEGIN
                PERFORM set_config('role', recording.owner, true);
                EXECUTE format('LOCK TABLE %s', recording.relation);
                EXECUTE format(
                    'SELECT ARRAY(SELECT json_object_keys('
                    '{s}._outbox_payload__call_outbox_stop_recording_first(NULL::%s)::json))', recording.relation)
                INTO fields;
                SELECT jsonb_agg(jsonb_strip_nulls(jsonb_build_object(
                    'name', attname, 'field', CASE kind WHEN 'payload' THEN fields[place] END)) ORDER BY kind, place)
                INTO columns
                FROM unnest(ARRAY['key', 'payload']) AS kind
                JOIN pg_proc p ON p.oid = to_regprocedure(
                    format('{s}._outbox_%s__call_outbox_stop_recording_first(%s)', kind, recording.relation))
                CROSS JOIN regexp_matches(prosqlbody::text, 'fieldnum (\d+)', 'g') WITH ORDINALITY AS m (number, place)
                JOIN pg_attribute ON attrelid = recording.relation AND attnum = number[1]::smallint;
                PERFORM {s}._outbox_stop_unconverted(recording.relation);
                PERFORM {s}._outbox_start(recording.relation, jsonb_build_object(
                    'topic', recording.topic,
                    'type', recording.type,
                    'columns', columns,
                    'names', array_remove(ARRAY[recording.first_name], NULL) || recording.relation::text));
                FOR name IN
                    SELECT tgname FROM pg_trigger JOIN {s}._outbox_definitions(recording.topic) ON recorder = tgfoid
                    WHERE tgrelid = recording.relation AND recording.tgenabled = 'A'
                LOOP
                    EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', recording.relation, name);
                END LOOP;
                PERFORM set_config('role', own_role, true);
                UPDATE {s}.outbox_recordings SET is_filled = true WHERE topic = recording.topic;
                EXIT WHEN converts_one;
            EXCEPTION
                WHEN insufficient_privilege OR dependent_objects_still_exist OR wrong_object_type THEN
                    RAISE WARNING 'table % keeps its earlier triggers: %', recording.relation, SQLERRM
                    USING HINT = 'Call outbox_record_changes for it again, as the role that recorded it.';
                WHEN lock_not_available THEN
                    RAISE lock_not_available USING TABLE = recording.relation::text, MESSAGE = format(
                        'cannot convert the recorded table %s: %s', recording.relation, SQLERRM);
            END;
        END LOOP;
        PERFORM set_config('search_path', own_path, true);
        PERFORM set_config('client_min_messages', own_messages, true);
    END
    $convert$
"""

DROP_EARLIER_FUNCTIONS = """
    DO $drop_earlier$
    BEGIN
        IF NOT EXISTS (
            SELECT FROM pg_catalog.pg_proc WHERE pronamespace = '{s}'::regnamespace AND proname ~ '^_outbox_changes_'
        ) THEN
            DROP FUNCTION {s}._outbox_dispatch, {s}._outbox_record_state, {s}._outbox_record_truncate,
                {s}._outbox_definition;
        END IF;
        DROP FUNCTION {s}._outbox_create_payload, {s}._outbox_create_key_and_lookup, {s}._outbox_create_triggers,
            {s}._outbox_column_json;
    END
    $drop_earlier$
"""

#: Without the shared functions, the writes to a recorded table would fail.
DROP_RECORDERS = """
    DO $drop_recorders$
    DECLARE
        recording record;
    BEGIN
        FOR recording IN SELECT * FROM {s}._outbox_definitions() LOOP
            IF recording.relation IS NOT NULL THEN
                RAISE dependent_objects_still_exist USING MESSAGE = format(
                    'table %s is recorded; call outbox_stop_recording first', recording.relation);
            END IF;
            EXECUTE format('DROP FUNCTION %s CASCADE', recording.recorder);
            EXECUTE format('DROP FUNCTION IF EXISTS {s}.%I', {s}._outbox_reader_name(recording.definition ->> 'topic'));
        END LOOP;
    END
    $drop_recorders$
"""

#: Each function's statement, from its parameters onwards.
FUNCTIONS = {
    "_outbox_recorder_name": r"""
(p_topic text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT '_outbox_recording_' || left(encode(sha256(convert_to(p_topic, 'UTF8')), 'hex'), 16)
$$
""",
    "_outbox_reader_name": r"""
(p_topic text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT replace({s}._outbox_recorder_name(p_topic), 'recording', 'reading')
$$
""",
    "_outbox_definitions": r"""
(p_topic text DEFAULT NULL)
RETURNS TABLE (recorder regproc, owner regrole, definition jsonb, relation regclass, marker oid)
LANGUAGE sql STABLE AS $$
    SELECT p.oid, proowner, definition, stxrelid, s.oid
    FROM pg_proc p
    CROSS JOIN CAST(split_part(prosrc, '$definition$', -2) AS jsonb) AS definition
    LEFT JOIN pg_statistic_ext s ON stxnamespace = pronamespace AND stxname = (definition ->> 'marker' || '_0')::name
    WHERE pronamespace = '{s}'::regnamespace AND proname  -- a range, so that one plan suits both cases
        BETWEEN coalesce({s}._outbox_recorder_name(p_topic), '_outbox_recording_0')::name
        AND coalesce({s}._outbox_recorder_name(p_topic), '_outbox_recording_g')::name
$$
""",
    "_outbox_columns": r"""
(p_table regclass, p_definition jsonb) RETURNS TABLE (
    place bigint, field text, listed text, name text, attnum smallint, type text, marker oid, is_retyped boolean
) LANGUAGE sql STABLE AS $$
    SELECT place, entry ->> 'field', entry ->> 'name', attname, a.attnum,
           replace(format_type(atttypid, NULL), 'character varying', 'text'),
           -- A column that has taken the marked one's name has no marker. A change of type updates its catalog row.
           CASE WHEN a.attnum = refobjsubid THEN s.oid ELSE a.xmin::text::oid END,
           a.xmin = s.xmin AND s.xmin <> (
               SELECT xmin FROM pg_statistic_ext
               WHERE stxrelid = p_table AND stxname = (p_definition ->> 'marker' || '_0')::name)
    FROM jsonb_array_elements(p_definition -> 'columns') WITH ORDINALITY AS entries (entry, place)
    LEFT JOIN pg_statistic_ext s ON stxrelid = p_table
        AND stxname = (p_definition ->> 'marker' || '_' || place)::name
    LEFT JOIN pg_depend ON (classid, objid) = (s.tableoid, s.oid) AND refobjsubid > 0
    LEFT JOIN pg_attribute a ON attrelid = p_table AND attgenerated <> 'v' AND a.attnum = coalesce(
        CASE WHEN NOT entry ? 'field' THEN refobjsubid END,
        (SELECT attnum FROM pg_attribute WHERE attrelid = p_table AND attname = (entry ->> 'name')::name), refobjsubid)
$$
""",
    "_outbox_members": r"""
(p_table regclass) RETURNS SETOF oid LANGUAGE sql STABLE AS $$
    WITH RECURSIVE members (member) AS (
        SELECT p_table::oid
        UNION ALL
        SELECT inhrelid FROM members JOIN pg_inherits ON inhparent = member JOIN pg_class c ON c.oid = inhrelid
        WHERE relispartition
    )
    TABLE members
$$
""",
    "_outbox_is_subscribed": r"""
(p_table regclass) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid IN (SELECT {s}._outbox_members(p_table)))
        AND NOT EXISTS (
            SELECT FROM pg_subscription_rel JOIN pg_class c ON c.oid = srrelid
            WHERE relnamespace = '{s}'::regnamespace AND relname IN ('outbox', 'outbox_default'))
$$
""",
    "outbox_record_changes": r"""
(p_table regclass, p_topic text, p_type text, p_columns text[])
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    earlier record;
BEGIN
    IF num_nulls(p_table, p_topic, p_type, p_columns) > 0 THEN
        RAISE null_value_not_allowed USING MESSAGE = 'the table, topic, type and columns must not be NULL';
    END IF;
    PERFORM {s}.outbox_stop_recording(p_table);
    -- The topic passes to this table if its own was dropped, or if this one has taken its name.
    SELECT * INTO earlier FROM {s}._outbox_definitions(p_topic);
    IF FOUND AND (earlier.relation IS NULL OR earlier.definition -> 'names' ? p_table::text) THEN
        PERFORM {s}._outbox_stop(p_topic);
    END IF;
    PERFORM {s}._outbox_check_table(p_table, p_topic, p_type);
    PERFORM {s}._outbox_start(p_table, jsonb_build_object(
        'topic', p_topic,
        'type', p_type,
        'columns', {s}._outbox_list_key(p_table) || {s}._outbox_list_fields(p_table, p_columns),
        'names', ARRAY[p_table::text]));
END
$$
""",
    "outbox_stop_recording": r"""
(p_table regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    copied name;
BEGIN
    PERFORM {s}._outbox_stop(definition ->> 'topic') FROM {s}._outbox_definitions()
    WHERE coalesce(relation = p_table, definition -> 'names' ->> -1 = p_table::text);
    PERFORM {s}._outbox_stop_unconverted(p_table);
    -- A clone has the triggers of its original.
    FOR copied IN
        SELECT tgname FROM pg_trigger JOIN {s}._outbox_definitions() ON recorder = tgfoid
        WHERE tgrelid = p_table AND tgparentid = 0 AND tgname <> 'outbox_truncate_partition'
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %s', copied, p_table);
    END LOOP;
END
$$
""",
    "_outbox_check_table": r"""
(p_table regclass, p_topic text, p_type text)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    relation pg_class := (SELECT c FROM pg_class c WHERE oid = p_table);
    same_topic regclass := (
        SELECT d.relation FROM {s}._outbox_definitions(p_topic) d
        UNION ALL  -- an unconverted recording has its topic in the first argument of its trigger
        SELECT tgrelid FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
        WHERE pronamespace = '{s}'::regnamespace AND proname ~ '^_outbox_changes_' AND tgparentid = 0
            AND split_part(encode(tgargs, 'escape'), '\000', 1) = p_topic AND tgname = 'outbox_changes'
        LIMIT 1);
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
        WHEN NOT has_schema_privilege('{s}'::regnamespace, 'CREATE') THEN format(
            'role %I lacks CREATE on schema {s}', current_user)
    END;
BEGIN
    IF reason IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('cannot record table %s: %s', p_table, reason);
    END IF;
    BEGIN
        PERFORM {s}.outbox_record(p_topic, p_type, '{}', 'trial', {s}._outbox_next_version());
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
$$
""",
    "_outbox_list_key": r"""
(p_table regclass) RETURNS jsonb LANGUAGE plpgsql AS $$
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
$$
""",
    "_outbox_list_fields": r"""
(p_table regclass, p_columns text[]) RETURNS jsonb LANGUAGE plpgsql AS $$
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
            RAISE undefined_column USING MESSAGE = format('table %s has no column %L', p_table, parts[1]);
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
$$
""",
    "_outbox_start": r"""
(p_table regclass, p_definition jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    name text := {s}._outbox_recorder_name(p_definition ->> 'topic');
    recorder text := '{s}.' || name;
    -- _outbox_stop can leave markers behind.
    generation integer := (
        SELECT coalesce(max(substring(stxname FROM '_([0-9]+)_[0-9]+$')::integer), 0) + 1 FROM pg_statistic_ext
        WHERE stxnamespace = '{s}'::regnamespace AND stxname ~ ('^' || name || '_[0-9]+_[0-9]+$'));
    definition jsonb := p_definition || jsonb_build_object('marker', name || '_' || generation);
    marked record;
    grantee text;
BEGIN
    -- The triggers need this lock, and taking it in two steps could deadlock.
    EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', p_table);
    FOR marked IN
        SELECT 0 AS place, 'true' AS expression
        UNION ALL
        SELECT place, quote_ident(listed) FROM {s}._outbox_columns(p_table, definition)
    LOOP
        EXECUTE format(
            'CREATE STATISTICS {s}.%1$I ON (%2$s IS NULL) FROM %3$s; '
            'ALTER STATISTICS {s}.%1$I SET STATISTICS 0',
            definition ->> 'marker' || '_' || marked.place, marked.expression, p_table);
    END LOOP;
    EXECUTE format('SELECT {s}._outbox_write_recorder(NULL::%s, $1, $2, $3)', p_table)
    USING p_table, definition, ARRAY[pg_relation_filenode(p_table)];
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
    PERFORM {s}._outbox_add_triggers(p_table, recorder);
    PERFORM {s}._outbox_write_reader(definition ->> 'topic');
    PERFORM {s}._outbox_note_start(p_table, definition ->> 'topic');
END
$$
""",
    "_outbox_add_triggers": r"""
(p_table regclass, p_recorder text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    row_trigger text := 'CREATE %s outbox_changes AFTER INSERT OR UPDATE OR DELETE ON %s %s EXECUTE FUNCTION %s()';
    is_subscribed boolean := {s}._outbox_is_subscribed(p_table);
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
    FOR part IN SELECT {s}._outbox_members(p_table) LOOP
        name := CASE part WHEN p_table THEN 'outbox_truncate' ELSE 'outbox_truncate_partition' END;
        EXECUTE format(
            'CREATE OR REPLACE TRIGGER %s BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s()', name, part, p_recorder);
        IF is_subscribed THEN
            EXECUTE format(
                'ALTER TABLE %s ENABLE ALWAYS TRIGGER outbox_changes, ENABLE ALWAYS TRIGGER %s', part, name);
        END IF;
    END LOOP;
END
$$
""",
    "_outbox_stop": r"""
(p_topic text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    recording record;
    marker name;
BEGIN
    SELECT * INTO recording FROM {s}._outbox_definitions(p_topic);
    IF NOT pg_has_role(recording.owner, 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'role %s started recording table %s, so only that role can stop or change it',
            recording.owner, coalesce(recording.relation::text, recording.definition -> 'names' ->> -1));
    END IF;
    IF recording.relation IS NOT NULL THEN
        -- Writers lock a table before its partitions. The DROP would take the opposite order.
        EXECUTE format('LOCK TABLE %s', recording.relation);
        PERFORM {s}._outbox_note_stop(recording.relation, p_topic);
    END IF;
    -- A marker can belong to the role that last changed its column's type.
    FOR marker IN
        SELECT stxname FROM pg_statistic_ext
        WHERE stxrelid = recording.relation AND starts_with(stxname, {s}._outbox_recorder_name(p_topic))
            AND pg_has_role(stxowner, 'USAGE') AND stxnamespace = '{s}'::regnamespace
    LOOP
        EXECUTE format('DROP STATISTICS {s}.%I', marker);
    END LOOP;
    EXECUTE format('DROP FUNCTION %s CASCADE', recording.recorder);  -- with its triggers
    EXECUTE format('DROP FUNCTION IF EXISTS {s}.%I', {s}._outbox_reader_name(p_topic));
END
$$
""",
    "_outbox_stop_unconverted": r"""
(p_table regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    recorder regprocedure;
    owner regrole;
BEGIN
    FOR recorder, owner IN
        SELECT oid, proowner FROM pg_proc p
        WHERE pronamespace = '{s}'::regnamespace AND proname ~ '^_outbox_changes_' AND coalesce(
            (SELECT bool_or(tgrelid = p_table AND tgparentid = 0) FROM pg_trigger
             WHERE tgfoid = p.oid AND tgname IN ('outbox_changes', 'outbox_truncate')),
            obj_description(oid, 'pg_proc') = p_table::text)
    LOOP
        IF NOT pg_has_role(owner, 'USAGE') THEN
            RAISE insufficient_privilege USING MESSAGE = format(
                'role %s started recording table %s, so only that role can stop or change it', owner, p_table);
        END IF;
        EXECUTE format('LOCK TABLE %s', p_table);
        EXECUTE format($drop$
            DROP FUNCTION %1$s CASCADE;
            DROP FUNCTION IF EXISTS {s}._outbox_current__call_outbox_stop_recording_first(%2$s),
                {s}._outbox_key__call_outbox_stop_recording_first(%2$s),
                {s}._outbox_payload__call_outbox_stop_recording_first(%2$s)
        $drop$, recorder, p_table);
    END LOOP;
END
$$
""",
    "_outbox_expressions": r"""
(
    p_row anyelement, p_table regclass, p_definition jsonb,
    OUT key text, OUT payload text, OUT same_key text, OUT key_columns text[], OUT columns text[]
) LANGUAGE plpgsql AS $$
DECLARE
    entry record;
    name text;
    form record;
    value text;
    key_values text[] := '{}';
    has_plain_key boolean := true;
    label text;
    fields text := '';
BEGIN
    FOR entry IN
        SELECT listed ->> 'name' AS name, listed ->> 'field' AS field, place
        FROM jsonb_array_elements(p_definition -> 'columns') WITH ORDINALITY AS entries (listed, place)
    LOOP
        name := {s}._outbox_column_name(
            p_table, entry.name, p_definition ->> 'marker' || '_' || entry.place, entry.field IS NULL);
        IF name IS NULL AND entry.field IS NULL THEN
            RETURN;
        END IF;
        CONTINUE WHEN name IS NULL;
        -- COALESCE resolves a domain to its base type.
        EXECUTE format(
            'SELECT * FROM {s}._outbox_type_form(pg_typeof(($1).%1$I), pg_typeof(coalesce(($1).%1$I, NULL)))',
            name)
        INTO form USING p_row;
        value := format('to_json(r.%I%s)', name, form.json_casts);
        columns := columns || name;
        IF entry.field IS NULL THEN
            key_columns := key_columns || name;
            key_values := key_values || value;
            has_plain_key := has_plain_key AND form.is_plain;
            same_key := concat_ws(' AND ', same_key, format(
                'r.%1$I%2$s %3$s changed.c%4$s%2$s', name, form.key_cast, form.equals, entry.place));
        ELSE
            label := concat(CASE WHEN fields <> '' THEN ',' END, to_json(entry.field), ':');
            fields := fields || format('%L, coalesce(%s::text, %L), ', label, value, 'null');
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
$$
""",
    "_outbox_column_name": r"""
(p_table regclass, p_listed text, p_marker text, p_is_key boolean)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    expression text := (pg_get_statisticsobjdef_expressions({s}._outbox_find_marker(p_marker)))[1];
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
$$
""",
    "_outbox_find_marker": r"""
(p_marker text) RETURNS oid LANGUAGE plpgsql AS $$
BEGIN
    RETURN (pg_get_object_address('statistics object', parse_ident('{s}') || p_marker, '{}')).objid;
EXCEPTION WHEN undefined_object THEN
    RETURN NULL;
END
$$
""",
    "_outbox_type_form": r"""
(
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
$$
""",
    "_outbox_can_read": r"""
(p_table regclass, p_schema text) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_table, 'SELECT') AND has_schema_privilege(p_schema, 'USAGE')
        AND NOT row_security_active(p_table)
$$
""",
    "_outbox_can_insert": r"""
() RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_column_privilege('{s}.outbox'::regclass, 'data', 'INSERT')
$$
""",
    "_outbox_payload_limit": r"""
() RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT coalesce(pg_size_bytes(nullif(current_setting('outbox.max_payload_bytes', true), '')), 1048576)
$$
""",
    "_outbox_refuse": r"""
(p_table text, p_key text, p_data bytea) RETURNS bytea LANGUAGE plpgsql AS $$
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
            p_key, p_table, octet_length(p_data), {s}._outbox_payload_limit()),
        HINT = 'List fewer columns, or raise the limit with SET LOCAL outbox.max_payload_bytes.',
        CONSTRAINT = 'outbox_payload_size', TABLE = 'outbox';
END
$$
""",
    "_outbox_insert_events": r"""
(p_table regclass, p_definition jsonb, p_rows text, p_payload text)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT format(
        CASE WHEN {s}._outbox_can_insert()
            THEN $insert$INSERT INTO {s}.outbox (topic, type, key, version, data, event_id)
                SELECT %L, %s, key, %s, %s, {s}._outbox_new_id() %s$insert$
            ELSE $call$SELECT {s}.outbox_record(%L, %s, p_key => key, p_version => %s,
                p_payload => convert_from(%s, 'UTF8')::json) %s$call$
        END,
        p_definition ->> 'topic',
        format('CASE WHEN data IS NULL THEN %L ELSE %L END', type || '.deleted', type || '.saved'),
        '(SELECT {s}._outbox_next_version())',
        format($data$
                    CASE WHEN NOT is_valid OR octet_length(data) > {s}._outbox_payload_limit()
                        THEN {s}._outbox_refuse(%L, key, data) ELSE coalesce(data, '{}') END$data$, p_table),
        format($source$
                FROM (SELECT key, length(key) BETWEEN 1 AND 200 AS is_valid, convert_to(%s, 'UTF8') AS data
                      FROM (%s) changed OFFSET 0) states
                WHERE is_valid OR NOT is_valid AND data IS NOT NULL$source$, p_payload, p_rows))
    FROM (SELECT p_definition ->> 'type' AS type) definition
$$
""",
    "_outbox_steps": r"""
(p_row anyelement, p_table regclass, p_definition jsonb, p_row_source text,
    OUT choices jsonb, OUT statements jsonb, OUT columns text[], OUT can_look_up boolean
) LANGUAGE plpgsql AS $$
DECLARE
    sql record := {s}._outbox_expressions(p_row, p_table, p_definition);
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
    can_look_up := {s}._outbox_can_read(p_table, (parse_ident(p_table::text))[1]) AND EXISTS (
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
    record_old := {s}._outbox_insert_events(p_table, p_definition, old_rows, state);
    record_new := {s}._outbox_insert_events(p_table, p_definition, 'SELECT ' || new_rows, state);
    record_located := {s}._outbox_insert_events(
        p_table, p_definition, 'SELECT r.ctid AS location, ' || new_rows, located_state);
    statements := jsonb_build_object(
        'old rows', record_old,
        'new rows', record_new,
        'changed rows', {s}._outbox_insert_events(p_table, p_definition, changed_rows, state),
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
        'ROW UPDATE', format(
            $choice$(CASE WHEN %s THEN 'both rows' WHEN %s THEN %s END)$choice$,
            lists.keys_differ, lists.rows_differ, new_row_choice));
END
$$
""",
    "_outbox_signature": r"""
(p_table regclass, p_names text[]) RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    columns text;
BEGIN
    EXECUTE format($columns$
        SELECT string_agg(concat(place, name, substr(encoded, 8 * place::integer - 3, 4)), ',' ORDER BY place)
        FROM (SELECT to_json(r.*) AS names, record_send(r.*) AS encoded
              FROM (SELECT t.* FROM (SELECT) one LEFT JOIN ONLY %s t ON false) r) nulls,
             json_object_keys(names) WITH ORDINALITY AS columns (name, place)
        WHERE name = ANY ($1)
    $columns$, p_table)
    INTO columns USING p_names;
    RETURN hashtextextended(concat(
        columns,
        {s}._outbox_can_insert(),
        -- OIDs from 16384 are those of types that a user can rename or move.
        ARRAY(SELECT concat(attnum, CASE WHEN atttypid >= 16384 THEN {s}._outbox_type_form(atttypid, atttypid) END)
              FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
              WHERE conrelid = p_table AND contype = 'p' ORDER BY attnum),
        ARRAY(SELECT oid FROM pg_statistic_ext WHERE stxrelid = p_table ORDER BY oid)), 0);
END
$$
""",
    "_outbox_write_recorder": r"""
(p_row anyelement, p_table regclass, p_definition jsonb, p_files oid[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    row_source text := 'WITH old_rows AS NOT MATERIALIZED (SELECT %s.*), '
        'new_rows AS NOT MATERIALIZED (SELECT %s.*, %s AS ctid) ';
    steps record := {s}._outbox_steps(p_row, p_table, p_definition, format(row_source, 'OLD', 'NEW', 'NEW.ctid'));
    names text[];
    signature bigint;
    cached text;
BEGIN
    IF steps.can_look_up AND {s}._outbox_can_insert() THEN
        names := steps.columns || ARRAY(SELECT jsonb_array_elements(p_definition -> 'columns') ->> 'name');
        EXECUTE 'SELECT {s}._outbox_signature($1, $2)' INTO signature USING p_table, names;
        cached := format($cached$
    IF root::text = %1$L AND {s}._outbox_can_read(root, %3$L) THEN
        IF {s}._outbox_signature(%1$L, %7$L) = %2$L AND TG_OP <> 'TRUNCATE' THEN
            CASE TG_LEVEL || ' ' || TG_OP%4$s
            END CASE;
            CASE choice%5$s
            ELSE
                RETURN NULL;
            END CASE;
            IF pg_relation_filenode(TG_RELID) = ANY (%6$L) THEN
                RETURN NULL;
            END IF;
            GET DIAGNOSTICS inserted = ROW_COUNT;
        END IF;
    END IF;$cached$,
            p_table,
            signature,
            (parse_ident(p_table::text))[1],
            (SELECT string_agg(format(E'\n            WHEN %L THEN choice := %s;', key, value), '' ORDER BY key DESC)
             FROM jsonb_each_text(steps.choices)),
            (SELECT string_agg(format(E'\n            WHEN %L THEN %s;', key, value), ''
                               ORDER BY key <> 'new rows', key DESC)
             FROM jsonb_each_text(steps.statements)),
            p_files,
            names);
    END IF;
    EXECUTE format($function$
        CREATE OR REPLACE FUNCTION {s}.%I() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
        SET extra_float_digits = 1 SET bytea_output = 'hex'
        SET enable_seqscan = off SET enable_hashjoin = off SET jit = off
        AS %L
    $function$, {s}._outbox_recorder_name(p_definition ->> 'topic'), format($body$
#variable_conflict use_column
DECLARE
    root regclass := coalesce(pg_partition_root(TG_RELID), TG_RELID);
    choice text;  -- not NULL once an event is recorded
    inserted bigint;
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
        IF choice IS NULL THEN
            IF NOT {s}._outbox_is_marked(root, definition) THEN
                PERFORM {s}._outbox_note_gap(definition) WHERE {s}._outbox_is_marked(TG_RELID, definition);
                RETURN NULL;
            END IF;
            IF TG_OP = 'TRUNCATE' THEN
                PERFORM {s}._outbox_truncate(NEW, root, definition, TG_RELID);
                RETURN NULL;
            END IF;
            steps := {s}._outbox_steps(NEW, root, definition, %3$L);
            IF steps.choices IS NOT NULL THEN
                EXECUTE format('SELECT (SELECT %%s) FROM (SELECT ($1).*) old, (SELECT ($2).*) new',
                    steps.choices ->> (TG_LEVEL || ' ' || TG_OP))
                INTO choice USING OLD, NEW;
            END IF;
            IF choice IS NOT NULL THEN
                EXECUTE steps.statements ->> choice USING OLD, NEW, NEW.ctid;
                GET DIAGNOSTICS inserted = ROW_COUNT;
            END IF;
            IF steps.can_look_up IS NOT TRUE THEN
                PERFORM {s}._outbox_note_gap(definition) WHERE choice IS NOT NULL OR steps.choices IS NULL;
                RETURN NULL;
            END IF;
        END IF;
        PERFORM {s}._outbox_renew(NEW, root, definition, CASE WHEN choice IS NOT NULL THEN TG_RELID END,
            CASE TG_OP WHEN 'INSERT' THEN inserted END, NEW.ctid)
        WHERE {s}._outbox_can_insert();
    END;
    RETURN NULL;
END
$body$,
        replace(p_definition::text, '$', '\u0024'), cached, format(row_source, '($1)', '($2)', '$3')));
END
$$
""",
    "_outbox_is_marked": r"""
(p_table regclass, p_definition jsonb) RETURNS boolean LANGUAGE sql AS $$
    SELECT (right(marker, length(ending)) = ending) IS TRUE
    FROM pg_get_statisticsobjdef({s}._outbox_find_marker(p_definition ->> 'marker' || '_0')) AS marker,
         concat(' FROM ', p_table) AS ending
$$
""",
    "_outbox_try_lock": r"""
(p_topic text) RETURNS boolean LANGUAGE sql AS $$
    SELECT pg_try_advisory_xact_lock(hashtextextended('{s}.outbox_recordings ' || p_topic, 0))
$$
""",
    "_outbox_renew": r"""
(
    p_row anyelement, p_table regclass, p_definition jsonb,
    p_written regclass DEFAULT NULL, p_inserted bigint DEFAULT NULL, p_location tid DEFAULT NULL
) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '100ms' AS $$
DECLARE
    topic text := p_definition ->> 'topic';
    names jsonb := (p_definition -> 'names') - p_table::text || to_jsonb(p_table::text);
    had_rows boolean := true;
    files oid[];
BEGIN
    IF NOT {s}._outbox_try_lock(topic) THEN
        RETURN;
    END IF;
    IF p_inserted IS NOT NULL THEN
        had_rows := {s}._outbox_had_rows(p_written, p_inserted, p_location);
    END IF;
    IF {s}._outbox_can_note() THEN
        files := {s}._outbox_observe(topic, array_remove(ARRAY[p_written], NULL), p_written, had_rows);
    ELSE
        files := ARRAY(SELECT pg_relation_filenode(member) FROM {s}._outbox_members(p_table) AS member);
    END IF;
    PERFORM {s}._outbox_write_recorder(p_row, p_table, jsonb_set(p_definition, '{names}', names), files);
EXCEPTION WHEN OTHERS THEN
    RAISE LOG 'cannot renew the trigger function of table %: %', p_table, SQLERRM;
END
$$
""",
    "_outbox_renew_visible": r"""
() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    recording record;
BEGIN
    FOR recording IN
        SELECT * FROM {s}._outbox_definitions() WHERE pg_table_is_visible(relation) AND pg_has_role(owner, 'USAGE')
    LOOP
        EXECUTE format('SELECT {s}._outbox_renew(NULL::%s, $1, $2)', recording.relation)
        USING recording.relation, recording.definition;
    END LOOP;
END
$$
""",
    "_outbox_had_rows": r"""
(p_part regclass, p_inserted bigint, p_location tid)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    -- A row trigger fires first for the first row.
    others text := CASE WHEN p_location IS NULL THEN 'OFFSET $1'
        ELSE format('WHERE ctid < $2 OR xmin <> (SELECT xmin FROM %s WHERE ctid = $2)', p_part) END;
    has_others boolean;
BEGIN
    -- At SERIALIZABLE, a scan would conflict with other inserts. An empty part's first row has the first location.
    IF current_setting('transaction_isolation') = 'serializable' OR NOT has_table_privilege(p_part, 'SELECT') THEN
        RETURN p_location IS DISTINCT FROM '(0,1)';
    END IF;
    EXECUTE format('SELECT EXISTS (SELECT FROM %s %s)', p_part, others) INTO has_others USING p_inserted, p_location;
    RETURN has_others;
END
$$
""",
    "_outbox_truncate": r"""
(p_row anyelement, p_table regclass, p_definition jsonb, p_truncated regclass)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    key text := ({s}._outbox_expressions(p_row, p_table, p_definition)).key;
    recorder regproc := '{s}.' || {s}._outbox_recorder_name(p_definition ->> 'topic');
    part regclass;
    parts oid[] := ARRAY(
        SELECT member FROM {s}._outbox_members(p_truncated) AS member
        WHERE member = p_truncated OR NOT EXISTS (
            SELECT FROM pg_trigger
            WHERE tgrelid = member AND tgname = 'outbox_truncate_partition' AND tgfoid = recorder));
BEGIN
    IF key IS NULL THEN
        PERFORM {s}._outbox_note_gap(p_definition);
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
        EXECUTE {s}._outbox_insert_events(
            p_table, p_definition, format('SELECT %s AS key FROM ONLY %s r', key, part), 'NULL');
    END LOOP;
    IF {s}._outbox_can_note() AND {s}._outbox_try_lock(p_definition ->> 'topic') THEN
        -- A partition keeps a file that this transaction has created, so its next write would not be observed.
        PERFORM {s}._outbox_observe(
            p_definition ->> 'topic', '{}', p_truncated, pg_relation_size(p_truncated) > 0,
            p_emptied => ARRAY(SELECT oid FROM pg_class WHERE oid = ANY (parts) AND relispartition AND age(xmin) > 0));
    END IF;
END
$$
""",
    "_outbox_new_id": r"""
() RETURNS uuid LANGUAGE sql AS $$
    SELECT (
        overlay(lpad(to_hex((date_part('epoch', clock_timestamp()) * 4096000)::bigint), 15, '0')
            PLACING '7' FROM 13 FOR 0)
        || right(gen_random_uuid()::text, 18))::uuid
$$
""",
    "_outbox_write_reader": r"""
(p_topic text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format($function$
        CREATE OR REPLACE FUNCTION {s}.%1$I(p_limit bigint) RETURNS TABLE (key text, payload text)
        LANGUAGE plpgsql STABLE SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
        SET extra_float_digits = 1 SET bytea_output = 'hex' SET row_security = off
        AS $body$ BEGIN RETURN QUERY EXECUTE {s}._outbox_read_query(%2$L) USING p_limit; END $body$;
        GRANT EXECUTE ON FUNCTION {s}.%1$I TO PUBLIC
    $function$, {s}._outbox_reader_name(p_topic), p_topic);
END
$$
""",
    "_outbox_read_query": r"""
(p_topic text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    recording record := (SELECT d FROM {s}._outbox_definitions(p_topic) d);
    sql record;
BEGIN
    IF NOT has_table_privilege(caller, '{s}.outbox_snapshots', 'INSERT') THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'role %I cannot take snapshots; grant it the role outbox_relay', caller);
    END IF;
    IF recording.relation IS NULL THEN
        RAISE undefined_table USING MESSAGE = format('topic %s has no recorded table', p_topic);
    END IF;
    EXECUTE format('SELECT * FROM {s}._outbox_expressions(NULL::%s, $1, $2)', recording.relation)
    INTO sql USING recording.relation, recording.definition;
    IF sql.key IS NULL THEN
        RAISE undefined_column USING MESSAGE = format('table %s has lost a column of its key', recording.relation);
    END IF;
    RETURN format('SELECT %s, %s FROM %s r LIMIT $1', sql.key, sql.payload, recording.relation);
END
$$
""",
    "_outbox_can_note": r"""
() RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege('{s}.outbox_recordings', 'UPDATE')
$$
""",
    "_outbox_shape": r"""
(p_topic text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    recording record;
    system_id text;
BEGIN
    SELECT * INTO recording FROM {s}._outbox_definitions(p_topic);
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
            SELECT jsonb_agg(c ORDER BY place)
            FROM {s}._outbox_columns(recording.relation, recording.definition) c),
        'parts', (
            SELECT coalesce(jsonb_agg({s}._outbox_part(member, member = recording.relation)), '[]')
            FROM {s}._outbox_members(recording.relation) AS member
            WHERE (SELECT relkind FROM pg_class WHERE oid = member) = 'r'));
END
$$
""",
    "_outbox_part": r"""
(p_part oid, p_is_root boolean) RETURNS jsonb LANGUAGE sql AS $$
    SELECT jsonb_build_object('relation', oid, 'file', relfilenode) || CASE
        WHEN p_is_root THEN '{"name": "", "link": 0}'
        ELSE jsonb_build_object(
            'name', relname,
            'link', (SELECT oid FROM pg_trigger WHERE tgrelid = p_part AND tgname = 'outbox_changes'),
            -- ATTACH updates the catalog row of each column. One that dates from CREATE rules that out.
            'is_attached', NOT EXISTS (
                SELECT FROM pg_attribute own JOIN pg_attribute system USING (attrelid)
                WHERE attrelid = p_part AND own.attinhcount > 0 AND system.attname = 'ctid'
                    AND own.xmin = system.xmin AND own.cmin = system.cmin),
            'is_guarded', EXISTS (
                SELECT FROM pg_trigger WHERE tgrelid = p_part AND tgname = 'outbox_truncate_partition'))
    END
    FROM pg_class WHERE oid = p_part
$$
""",
    "_outbox_is_same_catalog": r"""
(p_known jsonb, p_shape jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT p_known -> 'catalog' = p_shape -> 'catalog' AND (p_known ->> 'system' = p_shape ->> 'system') IS NOT FALSE
$$
""",
    "_outbox_pair_parts": r"""
(p_known jsonb, p_shape jsonb)
RETURNS TABLE (earlier jsonb, part jsonb) LANGUAGE sql IMMUTABLE AS $$
    WITH identity (attribute) AS (
        SELECT CASE WHEN {s}._outbox_is_same_catalog(p_known, p_shape) THEN 'link' ELSE 'name' END
    )
    SELECT earlier, part
    FROM (SELECT earlier, earlier ->> attribute AS id FROM identity, jsonb_array_elements(p_known -> 'parts') earlier) e
    FULL JOIN (SELECT part, part ->> attribute AS id FROM identity, jsonb_array_elements(p_shape -> 'parts') part) p
    USING (id)
$$
""",
    "_outbox_may_have_rows": r"""
(p_part jsonb, p_written oid, p_had_rows boolean)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    part oid := p_part ->> 'relation';
BEGIN
    IF part = p_written THEN
        RETURN p_had_rows;
    END IF;
    PERFORM FROM pg_locks
    WHERE relation = part AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock')
        AND pid IS DISTINCT FROM pg_backend_pid();
    RETURN CASE WHEN NOT FOUND THEN pg_relation_size(part) > 0 END;
END
$$
""",
    "_outbox_staleness": r"""
(p_known jsonb, p_shape jsonb, p_written oid, p_had_rows boolean)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    is_same_catalog boolean := {s}._outbox_is_same_catalog(p_known, p_shape);
    pair record;
    is_rewritten boolean;
    is_any_rewritten boolean := false;
    converted text;
BEGIN
    FOR pair IN SELECT * FROM {s}._outbox_pair_parts(p_known, p_shape) LOOP
        -- A restored table's file has the table's number.
        is_rewritten := pair.part -> 'file' <> pair.earlier -> 'file'
            AND (is_same_catalog OR pair.part -> 'file' <> pair.part -> 'relation');
        is_any_rewritten := is_any_rewritten OR is_rewritten;
        IF pair.part IS NULL THEN
            RETURN format('its partition %I was detached or dropped', pair.earlier ->> 'name');
        END IF;
        -- The current write can have put the first rows into other partitions too.
        IF pair.earlier IS NULL AND pair.part -> 'is_attached' = 'true'
            AND (p_written IS NULL OR p_written = (pair.part ->> 'relation')::oid)
            AND {s}._outbox_may_have_rows(pair.part, p_written, p_had_rows)
        THEN
            RETURN format('its partition %I was attached with rows', pair.part ->> 'name');
        END IF;
        IF (is_rewritten AND pair.part -> 'is_guarded' = 'false') IS TRUE
            AND NOT {s}._outbox_may_have_rows(pair.part, p_written, p_had_rows)
        THEN
            RETURN format('its partition %I was emptied, and has no TRUNCATE trigger', pair.part ->> 'name');
        END IF;
    END LOOP;
    SELECT now.name INTO converted
    FROM jsonb_to_recordset(p_known -> 'columns') AS was (place integer, attnum integer, type text, marker oid)
    JOIN jsonb_to_recordset(p_shape -> 'columns')
        AS now (place integer, attnum integer, type text, marker oid, name text, is_retyped boolean) USING (place)
    WHERE now.name IS NOT NULL AND CASE
        WHEN NOT is_same_catalog THEN now.type IS DISTINCT FROM was.type OR now.is_retyped AND is_any_rewritten
        WHEN now.attnum IS DISTINCT FROM was.attnum THEN true
        ELSE now.marker <> was.marker AND (now.type <> was.type OR is_any_rewritten)
    END;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    PERFORM FROM {s}._outbox_pair_parts(p_known, p_shape)
    WHERE earlier IS NOT NULL AND {s}._outbox_may_have_rows(part, p_written, p_had_rows) IS NOT FALSE LIMIT 1;
    RETURN CASE WHEN FOUND THEN format('its column %I was converted or replaced', converted) END;
END
$$
""",
    "_outbox_observe": r"""
(
    p_topic text, p_with_rows oid[] DEFAULT NULL, p_written oid DEFAULT NULL, p_had_rows boolean DEFAULT NULL,
    p_emptied oid[] DEFAULT '{}'
) RETURNS oid[] LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    known jsonb := (SELECT shape FROM {s}.outbox_recordings WHERE topic = p_topic FOR UPDATE);
    present jsonb := {s}._outbox_shape(p_topic);
    relation regclass := (present ->> 'table')::oid;
    with_rows oid[] := p_with_rows;
    reason text;
    parts jsonb;
BEGIN
    IF present IS NULL THEN
        RETURN '{}';
    END IF;
    IF with_rows IS NULL OR known IS NULL THEN
        with_rows := ARRAY(SELECT m FROM {s}._outbox_members(relation) AS m WHERE pg_relation_size(m) > 0);
    END IF;
    IF known IS NOT NULL THEN
        reason := {s}._outbox_staleness(known, present, p_written, p_had_rows);
    END IF;
    SELECT coalesce(jsonb_agg(part), '[]') INTO parts
    FROM {s}._outbox_pair_parts(known, present), CAST(part ->> 'relation' AS oid) AS member
    WHERE (earlier IS NOT NULL OR member = relation OR member = ANY (with_rows)) AND member <> ALL (p_emptied)
        AND part IS NOT NULL;
    INSERT INTO {s}.outbox_recordings AS r (topic, name, shape)
    VALUES (p_topic, relation::text, jsonb_set(present, '{parts}', parts))
    ON CONFLICT (topic) DO UPDATE SET name = excluded.name, shape = excluded.shape,
        stale = coalesce(reason, r.stale), is_repairing = r.is_repairing AND reason IS NULL;
    RETURN ARRAY(SELECT pg_relation_filenode((part ->> 'relation')::oid) FROM jsonb_array_elements(parts) AS part);
END
$$
""",
    "_outbox_note_gap": r"""
(p_definition jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF {s}._outbox_can_note() AND {s}._outbox_try_lock(p_definition ->> 'topic') THEN
        UPDATE {s}.outbox_recordings
        SET stale = 'it was written while its recording had a fault', is_repairing = false
        WHERE topic = p_definition ->> 'topic' AND (stale IS NULL OR is_repairing);
    END IF;
EXCEPTION WHEN serialization_failure THEN
    RAISE LOG 'cannot note a fault of topic %: %', p_definition ->> 'topic', SQLERRM;
END
$$
""",
    "_outbox_activity": r"""
(p_table regclass) RETURNS text LANGUAGE sql AS $$
    SELECT pg_current_xact_id() || string_agg(concat_ws(' ', '', member, pg_relation_filenode(member),
        pg_stat_get_xact_tuples_inserted(member), pg_stat_get_xact_tuples_updated(member),
        pg_stat_get_xact_tuples_deleted(member)), '' ORDER BY member)
    FROM {s}._outbox_members(p_table) AS member WHERE current_setting('track_counts')::boolean
$$
""",
    "_outbox_note_stop": r"""
(p_table regclass, p_topic text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF {s}._outbox_can_note() THEN
        PERFORM {s}._outbox_observe(
            p_topic, p_emptied => ARRAY(SELECT p_table WHERE pg_relation_size(p_table) = 0));
        UPDATE {s}.outbox_recordings
        SET stopped = CASE WHEN {s}._outbox_fault(p_topic) IS NULL THEN {s}._outbox_activity(p_table) END
        WHERE topic = p_topic;
    END IF;
END
$$
""",
    "_outbox_note_start": r"""
(p_table regclass, p_topic text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    earlier record;
    present jsonb := {s}._outbox_shape(p_topic);
    has_rows boolean;
    has_same_columns boolean;
    has_new_field boolean;
    reason text;
BEGIN
    IF NOT {s}._outbox_can_note() THEN
        RAISE WARNING 'role % cannot write to outbox_recordings, so stale copies of table % can go unreported',
            current_user, p_table USING HINT = 'Grant it the role outbox_writer; see `outbox roles`.';
        RETURN;
    END IF;
    DELETE FROM {s}.outbox_recordings WHERE topic = p_topic RETURNING * INTO earlier;
    EXECUTE format('SELECT EXISTS (SELECT FROM %s)', p_table) INTO has_rows;
    WITH was AS (
        SELECT *, coalesce('field ' || field, 'key ' || place) AS id FROM jsonb_to_recordset(earlier.shape -> 'columns')
            AS c (place integer, field text, attnum integer, type text)
    ), now AS (
        SELECT *, coalesce('field ' || field, 'key ' || place) AS id FROM jsonb_to_recordset(present -> 'columns')
            AS c (place integer, field text, attnum integer, type text)
    )
    SELECT bool_and(coalesce((was.attnum, was.type) = (now.attnum, now.type), starts_with(id, 'field'))),
           bool_or(was.attnum IS NULL AND now.attnum IS NOT NULL)
    INTO has_same_columns, has_new_field FROM was FULL JOIN now USING (id);
    reason := CASE
        WHEN earlier.topic IS NULL OR NOT (has_rows OR earlier.shape -> 'parts' <> '[]') THEN NULL
        WHEN (earlier.stopped = {s}._outbox_activity(p_table)) IS NOT TRUE THEN
            'it can have changed while it was not recorded'
        WHEN NOT has_same_columns THEN 'its primary key or a listed column was converted or replaced'
    END;
    PERFORM {s}._outbox_observe(p_topic, CASE WHEN NOT has_rows THEN '{}'::oid[] END);
    UPDATE {s}.outbox_recordings
    SET stale = coalesce(reason, earlier.stale), repaired = coalesce(earlier.repaired, 0),
        listed = CASE WHEN has_new_field THEN {s}._outbox_next_version() ELSE coalesce(earlier.listed, 0) END,
        is_filled = NOT has_rows
            OR (earlier.is_filled AND NOT has_new_field AND earlier.shape -> 'type' = present -> 'type') IS TRUE
    WHERE topic = p_topic;
END
$$
""",
    "_outbox_fault": r"""
(p_topic text) RETURNS text
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    recording record := (SELECT d FROM {s}._outbox_definitions(p_topic) d);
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
    WHERE tgfoid = recording.recorder AND tgrelid = ANY (ARRAY(SELECT {s}._outbox_members(root.oid)));
    RETURN CASE
        WHEN triggers.on_root < CASE WHEN has_statement_triggers THEN 5 ELSE 2 END OR row_trigger.oid IS NULL THEN
            'one of its triggers was dropped'
        WHEN triggers.is_disabled THEN 'its trigger is disabled'
        WHEN key.condeferrable > row_trigger.tgdeferrable OR key.conkey IS DISTINCT FROM ARRAY(
            SELECT attnum FROM {s}._outbox_columns(root.oid, recording.definition)
            WHERE field IS NULL ORDER BY place)
        THEN 'its primary key has changed'
        WHEN NOT has_table_privilege(recording.owner, root.oid, 'SELECT')
            OR NOT has_schema_privilege(recording.owner, root.relnamespace, 'USAGE')
            OR root.relrowsecurity
                AND (root.relforcerowsecurity OR NOT pg_has_role(recording.owner, root.relowner, 'USAGE'))
                AND (SELECT NOT rolsuper AND NOT rolbypassrls FROM pg_roles WHERE oid = recording.owner)
        THEN 'the role that records it cannot read all its rows'
        WHEN root.relpersistence <> 'p' THEN 'it is unlogged, so its rows can vanish in a crash'
        WHEN root.relispartition OR has_statement_triggers AND root.oid IN (SELECT inhrelid FROM pg_inherits) THEN
            'it has become a partition or child of another table'
        WHEN root.relkind = 'r' AND root.oid IN (SELECT inhparent FROM pg_inherits) THEN 'other tables inherit from it'
        WHEN (has_statement_triggers OR NOT triggers.is_always) AND {s}._outbox_is_subscribed(root.oid) THEN
            'a subscription writes to it'
    END;
END
$$
""",
    "outbox_rules": r"""
() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
DECLARE
    topic text := NEW.topic;
    headers jsonb := NEW.headers;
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
        broken := CASE
            WHEN NOT (
                jsonb_typeof(headers) = 'object'
                AND NOT jsonb_path_exists(headers, 'strict $.* ? (@.type() != "string")', '{}', true)
                AND NOT jsonb_path_exists(headers, '$.keyvalue() ? (!(@.key like_regex "^[a-z][a-z0-9]{0,39}$"))')
                AND NOT headers ?| ARRAY['id', 'source', 'specversion', 'type', 'subject', 'time', 'datacontenttype',
                                         'dataschema', 'data', 'database64', 'version', 'batch', 'topic']
            ) THEN 'outbox_headers_strings'
            WHEN NOT (jsonb_array_length(jsonb_path_query_array(headers, '$.keyvalue()', '{}', true)) <= 32)
                THEN 'outbox_headers_number'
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
$$
""",
}


def upgrade(schema: str) -> None:
    """`schema` is already quoted. The objects may exist, if the outbox's tables were dropped to make a shard."""
    convert_all = CONVERT.replace("{converts_one}", "false")
    for statement in (*_install(FUNCTIONS), LOCK_ALL, convert_all, DROP_EARLIER_FUNCTIONS):
        op.execute(_complete(statement, schema))


def conversion_step(schema: str) -> list[str]:
    """Return statements that convert one table and leave the revision unchanged. `upgrade` converts the others.

    The readers do not work yet, because outbox_0019 must commit with them.
    """
    functions = {name: text for name, text in FUNCTIONS.items() if name != "_outbox_read_query"}
    convert_one = CONVERT.replace("{converts_one}", "true")
    return [_complete(statement, schema) for statement in (*_install(functions), convert_one)]


def count_convertible(schema: str) -> str:
    """Return a query for the number of tables that remain to be converted."""
    return _complete("SELECT count(*) FROM ({convertible}) recordings", schema)


def _install(functions: dict[str, str]) -> list[str]:
    definitions = [f"CREATE OR REPLACE FUNCTION {{s}}.{name}{text}" for name, text in functions.items()]
    # Default privileges may withhold EXECUTE. The public functions and the tables decide what a role can do.
    private = ", ".join(f"{{s}}.{name}" for name in functions if name.startswith("_"))
    return [TABLES, COPY_GRANTS, *definitions, f"GRANT EXECUTE ON FUNCTION {private} TO PUBLIC"]


def _complete(statement: str, schema: str) -> str:
    return statement.replace("{convertible}", CONVERTIBLE).replace("{s}", schema)


def downgrade(schema: str) -> None:
    op.execute(DROP_RECORDERS.replace("{s}", schema))
    for name in sorted(FUNCTIONS.keys() - {"outbox_rules"}):
        op.execute(f"DROP FUNCTION {schema}.{name}")
    op.execute(f"DROP TABLE {schema}.outbox_recordings, {schema}.outbox_snapshots")
    op.get_context().script.get_revision("outbox_0016").module.upgrade(schema)
