"""Keep DDL out of the writes to recorded tables, and let kept copies notice migrations.

The ``.sql`` files explain the functions. The existing recordings are converted without blocking a write, and keep
their payloads. One that cannot be converted keeps its recorder, which no longer replaces itself.
"""

from alembic import op

revision = "outbox_0021"
down_revision = "outbox_0020"
branch_labels = None
depends_on = None

#: A recorder of outbox_0018 replaces itself only if it obtains this lock.
STOP_RENEWALS = """
    DO $stop_renewals$
    BEGIN
        PERFORM pg_advisory_xact_lock(hashtextextended('{s}.outbox_recordings ' || (definition ->> 'topic'), 0))
        FROM {s}._outbox_definitions();
    END
    $stop_renewals$
"""

ADD_COLUMNS = """
    ALTER TABLE {s}.outbox_recordings
        ADD IF NOT EXISTS changed bigint NOT NULL DEFAULT 0,
        ADD IF NOT EXISTS slow text
"""

#: A relay is a role that seals batches. It now stores the shapes that it could already read.
GRANT_TO_RELAYS = """
    DO $grant_to_relays$
    DECLARE
        relay text;
    BEGIN
        FOR relay IN
            SELECT grantee::regrole::text
            FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
            WHERE oid = '{s}.outbox_batch'::regclass AND privilege_type = 'INSERT' AND grantee <> 0
                AND has_table_privilege(grantee, '{s}.outbox_recordings', 'SELECT')
                AND NOT has_table_privilege(grantee, '{s}.outbox_recordings', 'UPDATE')
        LOOP
            EXECUTE format('GRANT INSERT, UPDATE ON {s}.outbox_recordings TO %s', relay);
        END LOOP;
    END
    $grant_to_relays$
"""

#: The role that recorded a table converts it. The lock waits only for a TRUNCATE or a migration, which may be using the
#: functions that are dropped below.
CONVERT = """
    DO $convert$
    DECLARE
        own_role text := current_setting('role');
        own_path text := current_setting('search_path');
        own_messages text := current_setting('client_min_messages');
        recording record;
        is_complete boolean := true;
    BEGIN
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        PERFORM set_config('client_min_messages', 'warning', true);
        FOR recording IN
            SELECT *, definition ->> 'topic' AS topic FROM {s}._outbox_definitions()
            WHERE relation IS NOT NULL ORDER BY relation
        LOOP
            BEGIN
                PERFORM set_config('role', pg_get_userbyid(recording.owner), true);
                EXECUTE format('LOCK TABLE %s IN ACCESS SHARE MODE', recording.relation);
                PERFORM {s}._outbox_replace_recorder(recording.topic, {s}._outbox_body(
                    recording.relation, {s}._outbox_narrow_casts(recording.relation, recording.definition)));
                PERFORM {s}._outbox_write_entry_points(recording.topic);
                PERFORM set_config('role', own_role, true);
            EXCEPTION
                WHEN insufficient_privilege THEN
                    is_complete := false;
                    RAISE WARNING 'table % keeps its earlier trigger function: %', recording.relation, SQLERRM
                    USING HINT = 'Call outbox_record_changes for it again, as the role that recorded it.';
                WHEN lock_not_available THEN
                    RAISE lock_not_available USING TABLE = recording.relation::text, MESSAGE = format(
                        'cannot convert the recorded table %s: %s', recording.relation, SQLERRM);
            END;
            PERFORM {s}._outbox_note_shape(recording.topic);
        END LOOP;
        UPDATE {s}.outbox_recordings SET changed = {s}._outbox_next_version() WHERE stale IS NOT NULL;
        IF is_complete THEN
            {signature};
        END IF;
        PERFORM set_config('search_path', own_path, true);
        PERFORM set_config('client_min_messages', own_messages, true);
    END
    $convert$
"""

#: The recorders would call functions that no longer exist.
REFUSE_RECORDINGS = """
    DO $refuse_recordings$
    DECLARE
        recorded regclass := (SELECT min(relation) FROM {s}._outbox_definitions());
    BEGIN
        IF recorded IS NOT NULL THEN
            RAISE dependent_objects_still_exist USING MESSAGE = format(
                'table %s is recorded; call outbox_stop_recording first', recorded);
        END IF;
    END
    $refuse_recordings$
"""

DROPPED_FUNCTIONS = (
    "_outbox_write_recorder",
    "_outbox_try_lock",
    "_outbox_had_rows",
    "_outbox_write_reader",
    "_outbox_part",
    "_outbox_pair_parts",
    "_outbox_may_have_rows",
    "_outbox_activity",
    "_outbox_note_stop",
    "_outbox_note_start",
)
NEW_FUNCTIONS = (
    "_outbox_renewer_name",
    "_outbox_has_json_cast",
    "_outbox_narrow_casts",
    "_outbox_write_entry_points",
    "_outbox_digest",
    "_outbox_body",
    "_outbox_replace_recorder",
    "_outbox_has_pages",
    "_outbox_pairs",
    "_outbox_differences",
    "_outbox_note_shape",
    "_outbox_flag",
    "_outbox_note_call",
    "_outbox_renew_recorder",
    "_outbox_maintain",
    "_outbox_rows_query",
)

#: Each function's statement, from its parameters onwards.
FUNCTIONS = {
    "_outbox_renewer_name": r"""
(p_topic text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT replace({s}._outbox_recorder_name(p_topic), 'recording', 'renewing')
$$
""",
    "_outbox_columns": r"""
(p_table regclass, p_definition jsonb) RETURNS TABLE (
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
$$
""",
    "_outbox_has_json_cast": r"""
(p_type oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF p_type < 16384 THEN  -- built in
        RETURN false;
    END IF;
    RETURN EXISTS (
        SELECT FROM pg_type t WHERE t.oid = p_type AND CASE
            WHEN typtype = 'd' THEN {s}._outbox_has_json_cast(typbasetype)
            WHEN typelem <> 0 THEN {s}._outbox_has_json_cast(typelem)
            WHEN typtype = 'c' THEN (
                SELECT bool_or({s}._outbox_has_json_cast(atttypid)) FROM pg_attribute WHERE attrelid = typrelid)
            ELSE (SELECT proname FROM pg_proc WHERE oid = typoutput) <> 'hstore_out' AND EXISTS (
                SELECT FROM pg_cast WHERE castsource = t.oid AND casttarget = 'json'::regtype AND castmethod = 'f')
        END);
END
$$
""",
    "_outbox_narrow_casts": r"""
(p_table regclass, p_definition jsonb) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT jsonb_set(p_definition, '{casts}', coalesce(jsonb_agg(DISTINCT listed), '[]'))
    FROM {s}._outbox_columns(p_table, p_definition) JOIN pg_attribute USING (attnum)
    WHERE attrelid = p_table AND (p_definition -> 'casts' ? listed) IS NOT FALSE
        AND {s}._outbox_has_json_cast(atttypid)
$$
""",
    "outbox_record_changes": r"""
(p_table regclass, p_topic text, p_type text, p_columns text[])
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    earlier record;
    casts jsonb;
    is_continuous boolean;
BEGIN
    IF num_nulls(p_table, p_topic, p_type, p_columns) > 0 THEN
        RAISE null_value_not_allowed USING MESSAGE = 'the table, topic, type and columns must not be NULL';
    END IF;
    is_continuous := EXISTS (SELECT FROM {s}._outbox_definitions(p_topic) WHERE relation = p_table);
    IF is_continuous THEN
        EXECUTE format('LOCK TABLE %s', p_table);
        is_continuous := {s}._outbox_fault(p_topic) IS NULL;
    END IF;
    -- A repeated call changes no payload. An unconverted recording has used every cast, which NULL stands for.
    SELECT coalesce(jsonb_agg(coalesce(name, listed)), '[]') INTO casts
    FROM {s}._outbox_definitions() d, {s}._outbox_columns(relation, definition)
    WHERE (relation = p_table OR definition ->> 'topic' = p_topic) AND (definition -> 'casts' ? listed) IS NOT FALSE
    HAVING NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = p_table AND tgfoid::regproc::text ~ '_outbox_changes_');
    PERFORM {s}.outbox_stop_recording(p_table);
    -- The topic passes to this table if its own was dropped, or if this one has taken its name.
    SELECT * INTO earlier FROM {s}._outbox_definitions(p_topic);
    IF FOUND AND (earlier.relation IS NULL OR earlier.definition -> 'names' ? p_table::text) THEN
        PERFORM {s}._outbox_stop(p_topic);
    END IF;
    PERFORM {s}._outbox_check_table(p_table, p_topic, p_type);
    PERFORM {s}._outbox_start(p_table, jsonb_strip_nulls(jsonb_build_object(
        'topic', p_topic,
        'type', p_type,
        'columns', {s}._outbox_list_key(p_table) || {s}._outbox_list_fields(p_table, p_columns),
        'names', ARRAY[p_table::text],
        'casts', casts)));
    PERFORM {s}._outbox_note_call(p_table, p_topic, is_continuous);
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
    definition := {s}._outbox_narrow_casts(p_table, definition);
    PERFORM {s}._outbox_replace_recorder(definition ->> 'topic', {s}._outbox_body(p_table, definition));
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
    PERFORM {s}._outbox_write_entry_points(definition ->> 'topic');
END
$$
""",
    "_outbox_write_entry_points": r"""
(p_topic text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format($functions$
        DROP FUNCTION IF EXISTS {s}.%1$I, {s}.%2$I;
        CREATE FUNCTION {s}.%1$I(p_limit bigint, p_partition oid DEFAULT NULL)
        RETURNS TABLE (key text, payload text) LANGUAGE plpgsql STABLE SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
        SET extra_float_digits = 1 SET bytea_output = 'hex' SET row_security = off
        AS $body$ BEGIN RETURN QUERY EXECUTE {s}._outbox_rows_query(%3$L, p_partition) USING p_limit; END $body$;
        CREATE FUNCTION {s}.%2$I() RETURNS text LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
        AS $body$ BEGIN RETURN {s}._outbox_renew_recorder(%3$L); END $body$;
        GRANT EXECUTE ON FUNCTION {s}.%1$I, {s}.%2$I TO PUBLIC
    $functions$, {s}._outbox_reader_name(p_topic), {s}._outbox_renewer_name(p_topic), p_topic);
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
        PERFORM {s}._outbox_note_shape(p_topic) WHERE {s}._outbox_can_note();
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
    EXECUTE format('DROP FUNCTION IF EXISTS {s}.%I, {s}.%I',
        {s}._outbox_reader_name(p_topic), {s}._outbox_renewer_name(p_topic));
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
    type regtype;
    base regtype;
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
        EXECUTE format('SELECT pg_typeof(($1).%1$I), pg_typeof(coalesce(($1).%1$I, NULL))', name)
        INTO type, base USING p_row;
        form := {s}._outbox_type_form(type, base);
        value := format('to_json(r.%I%s)', name, form.json_casts);
        IF NOT p_definition -> 'casts' ? entry.name AND {s}._outbox_has_json_cast(base) THEN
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
        -- The plan holds the columns' types. The constant makes PostgreSQL discard it when the table changes.
        'ROW UPDATE', format(
            $choice$(CASE WHEN %L::regclass IS NULL THEN NULL WHEN %s THEN 'both rows' WHEN %s THEN %s END)$choice$,
            p_table, lists.keys_differ, lists.rows_differ, new_row_choice));
END
$$
""",
    "_outbox_digest": r"""
(p_table regclass, p_definition jsonb) RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    entry jsonb;
    name text;
    columns text;
BEGIN
    FOR place IN 1..jsonb_array_length(p_definition -> 'columns') LOOP
        entry := p_definition -> 'columns' -> (place - 1);
        name := {s}._outbox_column_name(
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
        {s}._outbox_is_marked(p_table, p_definition),
        {s}._outbox_can_insert()), 0);
END
$$
""",
    "_outbox_body": r"""
(p_table regclass, p_definition jsonb) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    definition text := replace(p_definition::text, '$', '\u0024');
    row_source text := 'WITH old_rows AS NOT MATERIALIZED (SELECT %s.*), '
        'new_rows AS NOT MATERIALIZED (SELECT %s.*, %s AS ctid) ';
    steps record;
    digest bigint;
    cached text;
BEGIN
    EXECUTE format('SELECT * FROM {s}._outbox_steps(NULL::%s, $1, $2, $3)', p_table)
    INTO steps USING p_table, p_definition, format(row_source, 'OLD', 'NEW', 'NEW.ctid');
    IF steps.can_look_up AND {s}._outbox_can_insert() THEN
        EXECUTE 'SELECT {s}._outbox_digest($1, $2)' INTO digest USING p_table, p_definition;
        cached := format($cached$
    IF root::text = %1$L AND {s}._outbox_can_read(root, %2$L) THEN
        IF {s}._outbox_digest(%1$L, %3$L) = %4$L AND TG_OP <> 'TRUNCATE' THEN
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
        IF NOT {s}._outbox_is_marked(root, definition) THEN
            PERFORM {s}._outbox_flag(definition, '{gap}') WHERE {s}._outbox_is_marked(TG_RELID, definition);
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
        END IF;
        IF steps.choices IS NULL OR choice IS NOT NULL AND NOT steps.can_look_up THEN
            PERFORM {s}._outbox_flag(definition, '{gap}');
        END IF;
    END;
    RETURN NULL;
END
$body$, definition, cached, format(row_source, '($1)', '($2)', '$3'));
END
$$
""",
    "_outbox_replace_recorder": r"""
(p_topic text, p_body text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format($function$
        CREATE OR REPLACE FUNCTION {s}.%I() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
        SET extra_float_digits = 1 SET bytea_output = 'hex'
        SET enable_seqscan = off SET enable_hashjoin = off SET jit = off
        AS %L
    $function$, {s}._outbox_recorder_name(p_topic), p_body);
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
        PERFORM {s}._outbox_flag(p_definition, '{gap}');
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
    IF p_table IN (SELECT partrelid FROM pg_partitioned_table) THEN
        PERFORM {s}._outbox_flag(p_definition, ARRAY(SELECT 'truncated ' || unnest(parts)));
    END IF;
END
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
            SELECT coalesce(jsonb_agg(part ORDER BY relation), '[]') FROM (
                SELECT oid AS relation, relfilenode AS file, reltuples >= 0 AS is_counted,
                       {s}._outbox_has_pages(oid) AS has_rows,
                       CASE WHEN oid = recording.relation THEN '' ELSE relname END AS name,
                       CASE WHEN oid = recording.relation THEN '0'::jsonb ELSE (
                           SELECT to_jsonb(oid) FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'outbox_changes')
                       END AS link,
                       oid = recording.relation OR EXISTS (
                           SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'outbox_truncate_partition'
                       ) AS is_guarded
                FROM pg_class c
                WHERE oid = ANY (ARRAY(SELECT {s}._outbox_members(recording.relation))) AND relkind = 'r') part));
END
$$
""",
    "_outbox_has_pages": r"""
(p_part oid) RETURNS boolean LANGUAGE plpgsql SET lock_timeout = '1ms' AS $$
BEGIN
    RETURN pg_relation_size(p_part) > 0;
EXCEPTION WHEN lock_not_available THEN
    RETURN NULL;
END
$$
""",
    "_outbox_pairs": r"""
(p_known jsonb, p_shape jsonb)
RETURNS TABLE (earlier jsonb, part jsonb, is_new boolean) LANGUAGE sql IMMUTABLE AS $$
    WITH identity (attribute) AS (
        SELECT CASE WHEN {s}._outbox_is_same_catalog(p_known, p_shape) THEN 'link' ELSE 'name' END
    )
    SELECT earlier, part,
           p_known IS NOT NULL AND earlier IS NULL AND part -> 'has_rows' = 'true' AND part ->> 'name' <> ''
    FROM (SELECT earlier, earlier ->> attribute AS id FROM identity, jsonb_array_elements(p_known -> 'parts') earlier) e
    FULL JOIN (SELECT part, part ->> attribute AS id FROM identity, jsonb_array_elements(p_shape -> 'parts') part) p
    USING (id)
$$
""",
    "_outbox_differences": r"""
(p_known jsonb, p_shape jsonb) RETURNS SETOF text LANGUAGE sql STABLE AS $$
    WITH parts AS (
        SELECT earlier, part, earlier ->> 'name' AS name,
               CASE WHEN is_same_catalog THEN (earlier ->> 'relation')::oid END AS relation,
               is_same_catalog AND part -> 'file' <> earlier -> 'file' AS is_rewritten,
               earlier IS NOT NULL AND earlier -> 'has_rows' IS DISTINCT FROM 'false' AS had_rows,
               part -> 'has_rows' <> 'false' AS has_rows, part -> 'is_counted' = 'true' AS is_counted,
               p_known ? ('truncated ' || (earlier ->> 'relation')) AS is_truncated
        FROM {s}._outbox_pairs(p_known, p_shape),
             {s}._outbox_is_same_catalog(p_known, p_shape) AS is_same_catalog
    )
    SELECT 'it was written while its recording had a fault' WHERE p_known ? 'gap'
    UNION ALL
    SELECT NULL WHERE NOT {s}._outbox_is_same_catalog(p_known, p_shape)
    UNION ALL
    SELECT CASE WHEN had_rows AND NOT is_truncated OR {s}._outbox_has_pages(relation) THEN
        format('its partition %I was detached or dropped', name) END
    FROM parts WHERE part IS NULL
    UNION ALL
    SELECT CASE WHEN had_rows AND NOT is_truncated AND NOT is_counted THEN
        format('its partition %I was emptied, and has no TRUNCATE trigger', name) END
    FROM parts WHERE is_rewritten AND part -> 'is_guarded' = 'false'
    UNION ALL
    SELECT (SELECT format('its column %I was converted or replaced', now.name) FROM parts
            WHERE had_rows OR has_rows AND (is_counted OR is_rewritten IS NOT TRUE) LIMIT 1)
    FROM jsonb_to_recordset(p_known -> 'columns') AS was (place integer, attnum integer, type text, marker oid)
    JOIN jsonb_to_recordset(p_shape -> 'columns')
        AS now (place integer, attnum integer, type text, marker oid, name text) USING (place)
    WHERE now.name IS NOT NULL AND CASE
        WHEN NOT {s}._outbox_is_same_catalog(p_known, p_shape) THEN now.type IS DISTINCT FROM was.type
        WHEN now.attnum IS DISTINCT FROM was.attnum THEN true
        ELSE now.marker <> was.marker AND (now.type <> was.type OR (SELECT bool_or(is_rewritten) FROM parts))
    END
$$
""",
    "_outbox_note_shape": r"""
(p_topic text, p_recorded oid[] DEFAULT '{}', p_unrecorded oid[] DEFAULT '{}')
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    known jsonb := (SELECT shape FROM {s}.outbox_recordings WHERE topic = p_topic FOR UPDATE);
    present jsonb := {s}._outbox_shape(p_topic);
    table_name text := (present ->> 'table')::oid::regclass;
    reasons text[];
    parts jsonb;
    reason text;
BEGIN
    IF present IS NULL OR present -> 'parts' @> '[{"has_rows": null}]' THEN
        RETURN present IS NULL;
    END IF;
    IF known IS NULL THEN
        INSERT INTO {s}.outbox_recordings (topic, name, shape) VALUES (p_topic, table_name, present)
        ON CONFLICT DO NOTHING;
        RETURN true;
    END IF;
    SELECT coalesce(jsonb_agg(part ORDER BY member), '[]'),
           array_agg(format('its partition %I may have been attached with rows', part ->> 'name'))
               FILTER (WHERE is_new AND member = ANY (p_unrecorded))
    INTO parts, reasons
    FROM {s}._outbox_pairs(known, present), CAST(part ->> 'relation' AS oid) AS member
    WHERE part IS NOT NULL AND (NOT is_new OR member = ANY (p_recorded || p_unrecorded));
    reasons := reasons || ARRAY(SELECT {s}._outbox_differences(known, present));
    reason := (array_remove(reasons, NULL))[1];
    present := jsonb_set(present, '{parts}', parts);
    UPDATE {s}.outbox_recordings
    SET name = table_name, shape = present,
        stale = coalesce(reason, stale), is_repairing = is_repairing AND reason IS NULL,
        changed = CASE WHEN cardinality(reasons) > 0 THEN {s}._outbox_next_version() ELSE changed END
    WHERE topic = p_topic AND (name, shape) <> (table_name, present);
    RETURN true;
END
$$
""",
    "_outbox_flag": r"""
(p_definition jsonb, p_flags text[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF {s}._outbox_can_note() THEN
        UPDATE {s}.outbox_recordings SET shape = shape || jsonb_object(p_flags, p_flags)
        WHERE topic = (
            SELECT topic FROM {s}.outbox_recordings WHERE topic = p_definition ->> 'topic' AND NOT shape ?& p_flags
            FOR UPDATE SKIP LOCKED);
    END IF;
EXCEPTION WHEN serialization_failure THEN
    RAISE LOG 'cannot flag topic %: %', p_definition ->> 'topic', SQLERRM;
END
$$
""",
    "_outbox_note_call": r"""
(p_table regclass, p_topic text, p_is_continuous boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    known record;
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
    DELETE FROM {s}.outbox_recordings WHERE topic = p_topic RETURNING * INTO known;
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
    FROM {s}._outbox_pairs(known.shape, present) WHERE part IS NOT NULL AND NOT is_new;
    INSERT INTO {s}.outbox_recordings (topic, name, shape, stale, repaired, changed, listed, is_filled) VALUES (
        p_topic, p_table, present, coalesce(reason, known.stale), coalesce(known.repaired, 0),
        CASE WHEN reason IS NULL THEN coalesce(known.changed, 0) ELSE {s}._outbox_next_version() END,
        CASE WHEN has_new_field THEN {s}._outbox_next_version() ELSE coalesce(known.listed, 0) END,
        NOT has_rows
            OR (known.is_filled AND NOT has_new_field AND known.shape -> 'type' = present -> 'type') IS TRUE);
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
        WHEN NOT {s}._outbox_reads_all_rows(recording.owner, root.oid) THEN
            'the role that records it cannot read all its rows'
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
    "_outbox_renew_recorder": r"""
(p_topic text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    recording record := (SELECT d FROM {s}._outbox_definitions(p_topic) d);
    name text;
    body text;
BEGIN
    IF NOT has_table_privilege(caller, '{s}.outbox_recordings', 'UPDATE')
        AND NOT pg_has_role(caller, recording.owner, 'USAGE')
    THEN
        RAISE insufficient_privilege USING MESSAGE = format('role %I cannot write to outbox_recordings', caller);
    END IF;
    IF recording.relation IS NULL THEN
        RETURN NULL;
    END IF;
    -- This blocks no write. It keeps a concurrent call from being overwritten with its earlier definition.
    EXECUTE format('LOCK TABLE ONLY %s IN ACCESS SHARE MODE', recording.relation);
    IF NOT EXISTS (SELECT FROM {s}._outbox_definitions(p_topic) d WHERE d = recording) THEN
        RAISE lock_not_available;
    END IF;
    name := recording.relation;
    body := {s}._outbox_body(recording.relation, jsonb_set(
        recording.definition, '{names}', (recording.definition -> 'names') - name || to_jsonb(name)));
    IF body <> (SELECT prosrc FROM pg_proc WHERE oid = recording.recorder) THEN
        -- The lock for creating the outbox's partitions, which an operator takes to suspend DDL.
        IF NOT pg_try_advisory_xact_lock(hashtextextended(format('make %s outbox', (parse_ident('{s}'))[1]), 0))
        THEN
            RETURN 'another session holds the lock that suspends DDL';
        END IF;
        PERFORM {s}._outbox_replace_recorder(p_topic, body);
    END IF;
    -- No change of the table marks the end of this obstacle, so a relay must keep trying.
    RETURN CASE WHEN row_security_active(recording.relation) THEN 'row-level security hides rows from its role' END;
END
$$
""",
    "_outbox_maintain": r"""
(p_topic text, p_recorded oid[] DEFAULT '{}', p_unrecorded oid[] DEFAULT '{}')
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '100ms' AS $$
DECLARE
    renewer regproc := to_regproc('{s}.' || {s}._outbox_renewer_name(p_topic));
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
    IF {s}._outbox_can_note() THEN
        IF NOT {s}._outbox_note_shape(p_topic, p_recorded, p_unrecorded) THEN
            RAISE lock_not_available;
        END IF;
        UPDATE {s}.outbox_recordings SET slow = obstacle WHERE topic = p_topic AND slow IS DISTINCT FROM obstacle;
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available OR read_only_sql_transaction THEN
    RETURN false;
END
$$
""",
    "_outbox_renew_visible": r"""
() RETURNS void LANGUAGE sql AS $$
    SELECT {s}._outbox_maintain(definition ->> 'topic') FROM {s}._outbox_definitions()
    WHERE pg_table_is_visible(relation)
$$
""",
    "_outbox_rows_query": r"""
(p_topic text, p_partition oid) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    recording record := (SELECT d FROM {s}._outbox_definitions(p_topic) d);
    refusal text;
    sql record;
    filter text;
BEGIN
    IF recording.relation IS NULL THEN
        RAISE undefined_table USING MESSAGE = format('topic %s has no recorded table', p_topic);
    END IF;
    refusal := {s}._outbox_snapshot_refusal(caller, recording.relation);
    IF refusal IS NOT NULL THEN
        RAISE insufficient_privilege USING MESSAGE = refusal;
    END IF;
    EXECUTE format('SELECT * FROM {s}._outbox_expressions(NULL::%s, $1, $2)', recording.relation)
    INTO sql USING recording.relation, recording.definition;
    IF sql.key IS NULL THEN
        RAISE undefined_column USING MESSAGE = format('table %s has lost a column of its key', recording.relation);
    END IF;
    IF p_partition IS NOT NULL THEN
        -- The constraint lets the planner skip other partitions. That of another table could run the caller's code.
        filter := concat_ws(' AND ', 'WHERE r.tableoid = ' || p_partition, (
            SELECT pg_get_partition_constraintdef(member) FROM {s}._outbox_members(recording.relation) AS member
            WHERE member = p_partition));
    END IF;
    RETURN format('SELECT %s, %s FROM %s r %s LIMIT $1', sql.key, sql.payload, recording.relation, filter);
END
$$
""",
    "_outbox_renew": r"""
(
    p_row anyelement, p_table regclass, p_definition jsonb,
    p_written regclass DEFAULT NULL, p_inserted bigint DEFAULT NULL, p_location tid DEFAULT NULL
) RETURNS void LANGUAGE sql AS $$
$$
""",
    "_outbox_note_gap": r"""
(p_definition jsonb) RETURNS void LANGUAGE sql AS $$
    SELECT {s}._outbox_flag(p_definition, '{gap}')
$$
""",
    "_outbox_signature": r"""
(p_table regclass, p_names text[]) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT NULL::bigint
$$
""",
    "_outbox_read_query": r"""
(p_topic text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN {s}._outbox_rows_query(p_topic, NULL);
END
$$
""",
    "_outbox_staleness": r"""
(p_known jsonb, p_shape jsonb, p_written oid, p_had_rows boolean)
RETURNS text LANGUAGE sql AS $$
    SELECT min(reason) FROM {s}._outbox_differences(p_known, p_shape) AS reason
$$
""",
    "_outbox_observe": r"""
(
    p_topic text, p_with_rows oid[] DEFAULT NULL, p_written oid DEFAULT NULL, p_had_rows boolean DEFAULT NULL,
    p_emptied oid[] DEFAULT '{}'
) RETURNS oid[] LANGUAGE sql AS $$
    SELECT '{}'::oid[] FROM {s}._outbox_note_shape(p_topic)
$$
""",
}


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    definitions = {name: f"CREATE OR REPLACE FUNCTION {{s}}.{name}{text}" for name, text in FUNCTIONS.items()}
    signature = definitions.pop("_outbox_signature")
    statements = [
        STOP_RENEWALS,
        ADD_COLUMNS,
        GRANT_TO_RELAYS,
        *definitions.values(),
        f"GRANT EXECUTE ON FUNCTION {_qualified(NEW_FUNCTIONS)} TO PUBLIC",
        CONVERT.replace("{signature}", signature),
        f"DROP FUNCTION {_qualified(DROPPED_FUNCTIONS)}",
    ]
    for statement in statements:
        op.execute(statement.replace("{s}", schema))


def downgrade(schema: str) -> None:
    """Restore the earlier functions. The relays keep their privileges."""
    script = op.get_context().script
    earlier = script.get_revision("outbox_0018").module.FUNCTIONS
    statements = [
        REFUSE_RECORDINGS,
        *(f"CREATE OR REPLACE FUNCTION {{s}}.{name}{text}" for name, text in earlier.items()),
        *script.get_revision("outbox_0019").module.FUNCTIONS,
        f"GRANT EXECUTE ON FUNCTION {_qualified(DROPPED_FUNCTIONS)} TO PUBLIC",
        f"DROP FUNCTION {_qualified(NEW_FUNCTIONS)}",
        "ALTER TABLE {s}.outbox_recordings DROP changed, DROP slow",
    ]
    for statement in statements:
        op.execute(statement.replace("{s}", schema))


def _qualified(names: tuple[str, ...]) -> str:
    return ", ".join(f"{{s}}.{name}" for name in names)
