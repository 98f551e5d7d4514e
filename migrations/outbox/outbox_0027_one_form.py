"""Leave every recording in one form, or fail and name the tables that need their owner.

outbox_0018 and outbox_0021 skip a table that they cannot convert, and keep each column's cast to json, which can lose
data. This revision repeats their conversions for the skipped tables, and locks no other. It never removes a cast,
because that changes payloads which other services may read.
"""

from alembic import op

revision = "outbox_0027"
down_revision = "outbox_0026"
branch_labels = None
depends_on = None

#: The trigger functions of outbox_0016.
EARLIEST_RECORDERS = """
    SELECT oid, proowner FROM pg_catalog.pg_proc
    WHERE pronamespace = '{s}'::regnamespace AND proname ~ '^_outbox_changes_[0-9]+$'
"""

#: The statements of outbox_0018 need a function that exists only beside such a recorder.
CONVERT_TRIGGERS = """
    DO $convert_triggers$
    BEGIN
        IF EXISTS ({earliest_recorders}) THEN
            {lock_all};
            {convert_all};
            PERFORM {s}._outbox_note_shape(definition ->> 'topic') FROM {s}._outbox_definitions()
            WHERE definition ->> 'topic' NOT IN (SELECT topic FROM {s}.outbox_recordings);
        END IF;
    END
    $convert_triggers$
"""

#: As in outbox_0021, which gives each definition that it converts the member casts. No write waits.
CONVERT_FUNCTIONS = """
    DO $convert_functions$
    DECLARE
        own_role text := current_setting('role');
        own_path text := current_setting('search_path');
        own_messages text := current_setting('client_min_messages');
        recording record;
    BEGIN
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        PERFORM set_config('client_min_messages', 'warning', true);
        FOR recording IN
            SELECT *, definition ->> 'topic' AS topic FROM {s}._outbox_definitions()
            WHERE relation IS NOT NULL AND NOT definition ? 'casts' ORDER BY relation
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
                    NULL;  -- the next statement names the table
                WHEN lock_not_available THEN
                    RAISE lock_not_available USING TABLE = recording.relation::text, MESSAGE = format(
                        'cannot convert the recorded table %s: %s', recording.relation, SQLERRM);
            END;
        END LOOP;
        PERFORM set_config('search_path', own_path, true);
        PERFORM set_config('client_min_messages', own_messages, true);
    END
    $convert_functions$
"""

#: The recordings that need their owner. start is the call that repeats one, if it is known. successor is another
#: table that has taken an earlier name of the recorded one, and may have replaced it.
#:
#: A recorder of outbox_0016 belongs to the table that has its triggers, or else to the table that its comment names.
#: Its key and payload functions depend on the columns that they read.
REFUSED = """
    SELECT relation, owner, cast_columns, 'the trigger function of 0.7.0, which this role cannot replace' AS form,
           format('SELECT {s}.outbox_record_changes(%L, %L, %L, %L);',
               relation, definition ->> 'topic', definition ->> 'type', fields) AS start,
           (SELECT min(name) FROM jsonb_array_elements_text(definition -> 'names') AS name, parse_ident(name) AS parts
            JOIN pg_namespace n ON nspname = parts[1]::name
            JOIN pg_class c ON relnamespace = n.oid AND relname = parts[2]::name AND relkind IN ('r', 'p')
            WHERE c.oid <> relation) AS successor
    FROM {s}._outbox_definitions(), {s}._outbox_narrow_casts(relation, definition) AS narrowed, LATERAL (
        SELECT string_agg(DISTINCT quote_ident(name), ', ') FILTER (WHERE narrowed -> 'casts' ? listed),
               coalesce(array_agg(concat(name, ' AS ' || nullif(field, name)) ORDER BY place)
                   FILTER (WHERE field IS NOT NULL), '{}')
        FROM {s}._outbox_columns(relation, definition) WHERE name IS NOT NULL
    ) columns (cast_columns, fields)
    WHERE relation IS NOT NULL AND (cast_columns IS NOT NULL OR NOT definition ? 'casts')
    UNION ALL
    SELECT c.oid, recorder.proowner, (
               SELECT string_agg(DISTINCT quote_ident(attname), ', ')
               FROM pg_depend JOIN pg_proc p ON (classid, objid) = (p.tableoid, p.oid)
               JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
               WHERE refobjid = c.oid AND proname ~ '^_outbox_(key|payload)__' AND {s}._outbox_has_json_cast(atttypid)),
           'the triggers of 0.6.0, which are disabled or incomplete, or which this role cannot replace', NULL, NULL
    FROM ({earliest_recorders}) recorder JOIN pg_class c ON relkind IN ('r', 'p') AND coalesce(
        c.oid = (SELECT min(tgrelid) FROM pg_trigger
                 WHERE tgfoid = recorder.oid AND tgparentid = 0 AND tgname IN ('outbox_changes', 'outbox_truncate')),
        c.oid::regclass::text = obj_description(recorder.oid, 'pg_proc'))
"""

#: Names all those tables at once. Some tools show only an error's message, so it includes the remedies.
#:
#: They must suit the schema to which this failure rolls back, whose functions `outbox.postgres.new_objects` has listed.
#: Before outbox_0021, a new recording would have the earlier form again, so it must follow the migration.
REFUSE = """
    DO $refuse$
    DECLARE
        can_restart boolean := current_setting('outbox.earlier_objects', true) ~ '_outbox_narrow_casts';
        own_path text := current_setting('search_path');
        recording record;
        cause text;
        stop text;
        opening text;
        start text;
        remedy text;
        problems text[];
    BEGIN
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        FOR recording IN {refused} ORDER BY relation LOOP
            cause := 'has ' || recording.form;
            IF recording.cast_columns IS NOT NULL THEN
                cause := format(
                    'records column %s through a cast to json, which can lose data. Converting it changes the '
                    'payloads from that JSON, such as GeoJSON, to the text form of the type', recording.cast_columns);
            END IF;
            opening := format('BEGIN; SET LOCAL ROLE %s;', recording.owner);
            stop := format('SELECT {s}.outbox_stop_recording(%L);', recording.relation);
            start := coalesce(CASE WHEN recording.successor IS NULL THEN recording.start END, 'YOUR_CALL;');
            IF can_restart IS NOT TRUE THEN
                remedy := format(
                    'stop its writers, run `%1$s %2$s COMMIT;`, migrate again, and only then run `%1$s %3$s COMMIT;`',
                    opening, stop, start);
            ELSIF recording.cast_columns IS NOT NULL THEN
                remedy := format('run `%s %s %s COMMIT;` and migrate again', opening, stop, start);
            ELSE
                remedy := format('run `%s %s COMMIT;` and migrate again', opening, start);
            END IF;
            IF recording.successor IS NOT NULL THEN
                remedy := remedy || format(
                    '. Replace YOUR_CALL with your SELECT outbox_record_changes(...) for the current source, which '
                    'may be %s, because that has taken an earlier name of this table', recording.successor);
            ELSIF recording.start IS NULL THEN
                remedy := remedy || '. Replace YOUR_CALL with your SELECT outbox_record_changes(...) for this table';
            END IF;
            problems := problems || format('Table %s %s. To convert it, %s.', recording.relation, cause, remedy);
        END LOOP;
        IF problems IS NOT NULL THEN
            RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'outbox_convertible', MESSAGE = concat_ws(chr(10),
                'cannot convert every recorded table; their events have not changed.',
                array_to_string(problems, chr(10)),
                'Run these statements in psql. If handlers read the topic, finish with `outbox record-rows TABLE`. '
                'To keep publishing GeoJSON instead, see "Convert old recordings" in the manual.');
        END IF;
        PERFORM set_config('search_path', own_path, true);
    END
    $refuse$
"""

#: The remaining recorders of outbox_0016 have lost their tables, but a detached partition can still have a trigger.
DROP_EARLIEST_FUNCTIONS = """
    DO $drop_earliest$
    DECLARE
        recorder regprocedure;
    BEGIN
        IF to_regproc('{s}._outbox_dispatch') IS NULL THEN
            RETURN;
        END IF;
        FOR recorder IN SELECT oid FROM ({earliest_recorders}) p LOOP
            EXECUTE format('DROP FUNCTION %s CASCADE', recorder);
        END LOOP;
        DROP FUNCTION {s}._outbox_dispatch, {s}._outbox_record_state, {s}._outbox_record_truncate,
            {s}._outbox_definition;
    EXCEPTION WHEN insufficient_privilege THEN
        NULL;  -- another role's recorder stays, with the functions that it calls, and records nothing
    END
    $drop_earliest$
"""

DROPPED_FUNCTIONS = ("_outbox_stop_unconverted", "_outbox_read_query")

#: Each function's statement, from its parameters onwards.
FUNCTIONS = {
    "outbox_record_changes": r"""
(p_table regclass, p_topic text, p_type text, p_columns text[])
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    earlier record;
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
    PERFORM {s}._outbox_note_call(p_table, p_topic, is_continuous);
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
    same_topic regclass := (SELECT d.relation FROM {s}._outbox_definitions(p_topic) d);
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
    "_outbox_narrow_casts": r"""
(p_table regclass, p_definition jsonb) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT jsonb_set(p_definition, '{casts}', '[]')
$$
""",
    "_outbox_signature": r"""
(p_table regclass, p_names text[]) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT NULL::bigint
$$
""",
}


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    first_conversion = op.get_context().script.get_revision("outbox_0018").module
    convert_triggers = (
        CONVERT_TRIGGERS.replace("{lock_all}", first_conversion.LOCK_ALL)
        .replace("{convert_all}", first_conversion.CONVERT)
        .replace("{converts_one}", "false")  # convert all in this transaction
        .replace("{convertible}", first_conversion.CONVERTIBLE)
    )
    statements = [
        convert_triggers,
        CONVERT_FUNCTIONS,
        REFUSE.replace("{refused}", REFUSED),
        DROP_EARLIEST_FUNCTIONS,
        *(f"CREATE OR REPLACE FUNCTION {{s}}.{name}{text}" for name, text in FUNCTIONS.items()),
        *(f"DROP FUNCTION {{s}}.{name}" for name in DROPPED_FUNCTIONS),
    ]
    for statement in statements:
        op.execute(statement.replace("{earliest_recorders}", EARLIEST_RECORDERS).replace("{s}", schema))


def downgrade(schema: str) -> None:
    """Restore the earlier functions. The recordings stay converted."""
    script = op.get_context().script
    earlier = script.get_revision("outbox_0018").module.FUNCTIONS | script.get_revision("outbox_0021").module.FUNCTIONS
    statements = [
        *(f"CREATE OR REPLACE FUNCTION {{s}}.{name}{earlier[name]}" for name in (*DROPPED_FUNCTIONS, *FUNCTIONS)),
        *(f"GRANT EXECUTE ON FUNCTION {{s}}.{name} TO PUBLIC" for name in DROPPED_FUNCTIONS),
    ]
    for statement in statements:
        op.execute(statement.replace("{s}", schema))
