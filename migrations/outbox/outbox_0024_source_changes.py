"""Notice altered types and disabled triggers of recorded tables, and stop reporting the rotation of partitions.

A role that can read a table's listed columns no longer prevents its snapshots, and every relay may renew a recorder.
The ``.sql`` files explain the functions. No recorder changes, and no write waits.
"""

from alembic import op

revision = "outbox_0024"
down_revision = "outbox_0023"
branch_labels = None
depends_on = None

#: The stored shapes gain their labels and triggers, so that the application's next migration is compared with them.
NOTE_SHAPES = """
    DO $note_shapes$
    BEGIN
        PERFORM {s}._outbox_note_shape(definition ->> 'topic') FROM {s}._outbox_definitions()
        WHERE {s}._outbox_can_note();
    END
    $note_shapes$
"""

NEW_FUNCTIONS = (
    "_outbox_state",
    "_outbox_labels",
    "_outbox_began_empty",
    "_outbox_was_switched",
    "_outbox_flag_truncated",
    "_outbox_reaches_all_rows",
    "_outbox_reads_listed",
)

#: Each function's statement after its name. A function in SQL follows those that it calls.
FUNCTIONS = {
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
    -- The handler makes this a subtransaction. The triggers' xmin then changes even if this transaction alters them.
    BEGIN
        PERFORM {s}._outbox_add_triggers(p_table, recorder);
    EXCEPTION WHEN OTHERS THEN
        RAISE;
    END;
    PERFORM {s}._outbox_write_entry_points(definition ->> 'topic');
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
        PERFORM {s}._outbox_flag_truncated(p_definition, parts);
    END IF;
END
$$
""",
    "_outbox_state": r"""
(p_topic text) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF NOT has_table_privilege('{s}.outbox_recordings', 'SELECT') THEN
        RETURN NULL;
    END IF;
    RETURN (SELECT to_jsonb(state) FROM {s}.outbox_recordings state WHERE topic = p_topic);
END
$$
""",
    "_outbox_labels": r"""
(p_type oid) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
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
            SELECT jsonb_agg(to_jsonb(c) || jsonb_build_object('labels', (
                SELECT {s}._outbox_labels(atttypid) FROM pg_attribute
                WHERE attrelid = recording.relation AND attnum = c.attnum)) ORDER BY place)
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
                       ) AS is_guarded,
                       ARRAY(SELECT concat(xmin, tgenabled) FROM pg_trigger
                             WHERE tgrelid = c.oid AND tgfoid = recording.recorder ORDER BY tgname) AS triggers
                FROM pg_class c
                WHERE oid = ANY (ARRAY(SELECT {s}._outbox_members(recording.relation))) AND relkind = 'r') part));
END
$$
""",
    "_outbox_began_empty": r"""
(p_partition oid) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT bool_and(EXISTS (
        SELECT FROM pg_attribute own JOIN pg_attribute system USING (attrelid)
        WHERE attrelid = c.oid AND own.attinhcount > 0 AND system.attname = 'ctid'
            AND own.xmin = system.xmin AND own.cmin = system.cmin)) IS TRUE
    FROM pg_partition_ancestors(p_partition) JOIN pg_class c ON c.oid = relid WHERE relispartition
$$
""",
    "_outbox_was_switched": r"""
(p_partition oid) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (
        SELECT FROM pg_trigger t JOIN pg_depend d ON (classid, objid, refobjid) = (t.tableoid, t.oid, tgfoid)
        WHERE tgrelid = p_partition AND tgname = 'outbox_changes' AND (
            t.xmin <> d.xmin
            OR tgenabled <> 'A' AND t.xmax = '0' AND t.cmin::text::bigint > d.cmin::text::bigint))
$$
""",
    "_outbox_pairs": r"""
(p_known jsonb, p_shape jsonb)
RETURNS TABLE (earlier jsonb, part jsonb, is_new boolean) LANGUAGE sql STABLE AS $$
    WITH identity (attribute) AS (
        SELECT CASE WHEN {s}._outbox_is_same_catalog(p_known, p_shape) THEN 'link' ELSE 'name' END
    )
    SELECT earlier, part,
           p_known IS NOT NULL AND earlier IS NULL AND part -> 'has_rows' = 'true' AND part ->> 'name' <> ''
               AND NOT {s}._outbox_began_empty((part ->> 'relation')::oid)
               AND NOT {s}._outbox_was_switched((part ->> 'relation')::oid)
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
               CASE WHEN earlier IS NULL THEN {s}._outbox_was_switched((part ->> 'relation')::oid)
                   ELSE is_same_catalog AND part -> 'triggers' <> earlier -> 'triggers' END AS is_switched,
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
        WHEN NOT {s}._outbox_is_same_catalog(p_known, p_shape) THEN now.type IS DISTINCT FROM was.type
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
        WHEN {s}._outbox_is_same_catalog(p_known, p_shape) THEN
            now.marker = was.marker AND NOT now.labels @> was.labels
        ELSE now.type = was.type
            AND NOT jsonb_path_query_array(now.labels, '$.*') @> jsonb_path_query_array(was.labels, '$.*')
    END
$$
""",
    "_outbox_note_shape": r"""
(p_topic text, p_recorded oid[] DEFAULT '{}', p_unrecorded oid[] DEFAULT '{}')
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    known jsonb := (SELECT shape FROM {s}.outbox_recordings WHERE topic = p_topic FOR UPDATE);
    version bigint := (SELECT changed FROM {s}.outbox_recordings WHERE topic = p_topic);
    since bigint := coalesce((known ->> 'since')::bigint, version, 0);
    unrecorded bigint := coalesce((known ->> 'unrecorded')::bigint, 0);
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
        INSERT INTO {s}.outbox_recordings (topic, name, shape)
        VALUES (p_topic, table_name, present || jsonb_build_object('since', since, 'unrecorded', unrecorded))
        ON CONFLICT DO NOTHING;
        RETURN true;
    END IF;
    SELECT coalesce(jsonb_agg(part ORDER BY member), '[]'),
           array_agg(CASE WHEN member = ANY (p_unrecorded) THEN
               format('its partition %I may have been attached with rows', part ->> 'name') END)
               FILTER (WHERE is_new AND (member = ANY (p_unrecorded) OR version > since))
    INTO parts, reasons
    FROM {s}._outbox_pairs(known, present), CAST(part ->> 'relation' AS oid) AS member
    WHERE part IS NOT NULL AND (NOT is_new OR member = ANY (p_recorded || p_unrecorded));
    reasons := reasons || ARRAY(SELECT {s}._outbox_differences(known, present));
    reason := (array_remove(reasons, NULL))[1];
    IF cardinality(reasons) > 0 THEN
        version := {s}._outbox_next_version();
    END IF;
    IF reason IS NOT NULL THEN
        since := version;
    END IF;
    IF known ? 'gap' OR NOT {s}._outbox_is_same_catalog(known, present) OR EXISTS (
        SELECT FROM {s}._outbox_pairs(known, present) WHERE part -> 'triggers' <> earlier -> 'triggers'
    ) THEN
        unrecorded := version;
    END IF;
    present := present || jsonb_build_object('parts', parts, 'since', since, 'unrecorded', unrecorded);
    UPDATE {s}.outbox_recordings
    SET name = table_name, shape = present, changed = version,
        stale = coalesce(reason, stale), is_repairing = is_repairing AND reason IS NULL
    WHERE topic = p_topic AND (name, shape) <> (table_name, present);
    RETURN true;
END
$$
""",
    "_outbox_flag_truncated": r"""
(p_definition jsonb, p_parts oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    flags text[] := ARRAY(SELECT 'truncated ' || unnest(p_parts));
BEGIN
    IF NOT {s}._outbox_can_note() THEN
        RETURN;
    END IF;
    FOR attempt IN 1..10 LOOP
        PERFORM {s}._outbox_flag(p_definition, flags);
        IF current_setting('outbox.has_waited', true) = 'on' OR NOT EXISTS (
            SELECT FROM {s}.outbox_recordings WHERE topic = p_definition ->> 'topic' AND NOT shape ?& flags
        ) THEN
            RETURN;
        END IF;
        PERFORM pg_sleep(0.01);
    END LOOP;
    PERFORM set_config('outbox.has_waited', 'on', true);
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
    since bigint;
    unrecorded bigint;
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
    since := coalesce((known.shape ->> 'since')::bigint, known.changed, 0);
    unrecorded := coalesce((known.shape ->> 'unrecorded')::bigint, 0);
    IF reason IS NOT NULL THEN
        since := {s}._outbox_next_version();
        IF NOT p_is_continuous THEN
            unrecorded := since;
        END IF;
    END IF;
    present := present || jsonb_build_object('since', since, 'unrecorded', unrecorded);
    INSERT INTO {s}.outbox_recordings (topic, name, shape, stale, repaired, changed, listed, is_filled) VALUES (
        p_topic, p_table, present, coalesce(reason, known.stale), coalesce(known.repaired, 0),
        CASE WHEN reason IS NULL THEN coalesce(known.changed, 0) ELSE since END,
        CASE WHEN has_new_field THEN {s}._outbox_next_version() ELSE coalesce(known.listed, 0) END,
        NOT has_rows
            OR (known.is_filled AND NOT has_new_field AND known.shape -> 'type' = present -> 'type') IS TRUE);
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
        AND NOT has_table_privilege(caller, '{s}.outbox_batch', 'INSERT')  -- as every relay has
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
    "_outbox_reaches_all_rows": r"""
(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_schema_privilege(p_role, relnamespace, 'USAGE') AND (
        NOT relrowsecurity
        OR NOT relforcerowsecurity AND pg_has_role(p_role, relowner, 'USAGE')
        OR EXISTS (SELECT FROM pg_catalog.pg_roles WHERE oid = p_role AND (rolsuper OR rolbypassrls)))
    FROM pg_catalog.pg_class WHERE oid = p_table
$$
""",
    "_outbox_reads_all_rows": r"""
(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT has_table_privilege(p_role, p_table, 'SELECT') AND {s}._outbox_reaches_all_rows(p_role, p_table)
$$
""",
    "_outbox_reads_listed": r"""
(p_role oid, p_table regclass)
RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT {s}._outbox_reaches_all_rows(p_role, p_table)
        AND bool_and(has_column_privilege(p_role, p_table, attnum, 'SELECT')) IS TRUE
    FROM {s}._outbox_definitions(), {s}._outbox_columns(relation, definition)
    WHERE relation = p_table
$$
""",
    "_outbox_snapshot_refusal": r"""
(p_role name, p_table regclass)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN {s}._outbox_may_take_snapshot(quote_ident(p_role)::regrole, p_table) IS NOT TRUE THEN format(
        'role %1$I cannot take snapshots of table %2$s; '
        'run GRANT SELECT, INSERT, UPDATE, DELETE, INSERT (data) ON {s}.outbox_snapshots TO %1$I', p_role, p_table)
    WHEN roles IS NOT NULL THEN format(
        'a snapshot of table %s would show rows to roles that cannot read them in the table; '
        'run REVOKE ALL ON {s}.outbox_snapshots FROM %s', p_table, roles)
    END
    FROM (
        SELECT string_agg(CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ' ORDER BY grantee)
        FROM {s}._outbox_implicit_grantees('{s}.outbox_snapshots') AS grantee
        WHERE has_table_privilege(grantee, '{s}.outbox_snapshots', 'SELECT')
            AND NOT {s}._outbox_reads_listed(grantee, p_table)
            AND NOT {s}._outbox_may_take_snapshot(grantee, p_table)
    ) exposed (roles)
$$
""",
}


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    statements = [
        *(f"CREATE OR REPLACE FUNCTION {{s}}.{name}{text}" for name, text in FUNCTIONS.items()),
        *(f"GRANT EXECUTE ON FUNCTION {{s}}.{name} TO PUBLIC" for name in NEW_FUNCTIONS),
        NOTE_SHAPES,
    ]
    for statement in statements:
        op.execute(statement.replace("{s}", schema))


def downgrade(schema: str) -> None:
    """Restore the earlier functions, which ignore the shapes' new members."""
    script = op.get_context().script
    earlier = script.get_revision("outbox_0021").module.FUNCTIONS
    privileges = script.get_revision("outbox_0019").module.FUNCTIONS
    statements = [
        *(f"CREATE OR REPLACE FUNCTION {{s}}.{name}{earlier[name]}" for name in FUNCTIONS if name in earlier),
        *(text for text in privileges if any(f"FUNCTION {{s}}.{name}(" in text for name in FUNCTIONS)),
        *(f"DROP FUNCTION {{s}}.{name}" for name in NEW_FUNCTIONS),
    ]
    for statement in statements:
        op.execute(statement.replace("{s}", schema))
