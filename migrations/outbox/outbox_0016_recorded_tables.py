"""Add `outbox_record_changes` and `outbox_stop_recording`, which make a table record its own changes.

Invariant: a row's state is read, and its version is taken, while the row is locked. The highest version of a key
therefore has its newest state.

The catalog is the only registry, so every kind of dump keeps it. A recorded table has these objects:

* Three functions that are overloaded by its row type: a row's key, its payload, and the payload of the current row with
  that key. Their SQL-standard bodies follow renamed columns, and make PostgreSQL refuse the changes that would break
  them. That error can show only a function's name, so the names contain the remedy.
* A trigger function, `_outbox_changes_N`, which runs as the role that started the recording. It survives a CASCADE, so
  `outbox.store.recorded_tables` can report the missing trigger. Its comment names the table.
* The row trigger `outbox_changes`, which a CASCADE drops together with the three functions.
* The trigger `outbox_truncate`, and `outbox_truncate_partition` on each partition that existed at the time.
"""

from alembic import op

revision = "outbox_0016"
down_revision = "outbox_0015"
branch_labels = None
depends_on = None

NAMES = {
    "{key}": "{s}._outbox_key__call_outbox_stop_recording_first",
    "{payload}": "{s}._outbox_payload__call_outbox_stop_recording_first",
    "{current}": "{s}._outbox_current__call_outbox_stop_recording_first",
}

#: A UUIDv7: the milliseconds, the version and the fraction of the millisecond (RFC 9562, method 3), and then the second
#: half of a UUIDv4. Consumers take the order of a key's events from their IDs, so a random fraction would make two
#: quick changes look like a reused version.
ID = """encode(
    int8send(((microseconds / 1000) << 16) + (7 << 12) + (mod(microseconds, 1000) * 4096 / 1000))
    || substring(uuid_send(gen_random_uuid()) FROM 9), 'hex')::uuid"""

#: For `outbox record-rows`, which inserts whole pages.
NEW_ID = """
    CREATE OR REPLACE FUNCTION {s}._outbox_new_id() RETURNS uuid LANGUAGE plpgsql AS $$
    DECLARE
        microseconds bigint := date_part('epoch', clock_timestamp()) * 1000000;
    BEGIN
        RETURN {id};
    END
    $$
"""

#: As in outbox_0009, except for the ID, so a downgrade keeps it. It calls no other function, because a producer may
#: have EXECUTE on this one alone. CREATE OR REPLACE would reset a SECURITY DEFINER that a DBA has set.
REPLACE_RECORD = """
    DO $replace$
    DECLARE
        definer boolean := (SELECT prosecdef FROM pg_catalog.pg_proc WHERE oid = pg_catalog.to_regprocedure(
            '{s}.outbox_record(text, text, json, text, bigint, uuid, jsonb, text)'));
    BEGIN
        CREATE OR REPLACE FUNCTION {s}.outbox_record(
            p_topic text, p_type text, p_payload json, p_key text DEFAULT NULL, p_version bigint DEFAULT NULL,
            p_id uuid DEFAULT NULL, p_headers jsonb DEFAULT NULL, p_source text DEFAULT NULL
        ) RETURNS uuid LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog AS $$
        DECLARE
            encoded bytea := convert_to(p_payload::text, 'UTF8');
            -- After the transaction of a SET LOCAL, the setting is empty instead of missing.
            max_bytes bigint := coalesce(
                pg_size_bytes(nullif(current_setting('outbox.max_payload_bytes', true), '')), 1048576);
            microseconds bigint := date_part('epoch', clock_timestamp()) * 1000000;
            new_id uuid := coalesce(p_id, {id});
        BEGIN
            IF octet_length(encoded) > max_bytes THEN
                RAISE check_violation USING
                    MESSAGE = 'the payload has ' || octet_length(encoded) || ' bytes, '
                        || 'more than the limit of ' || max_bytes,
                    HINT = 'Record a reference instead, or raise the limit with SET LOCAL outbox.max_payload_bytes.',
                    CONSTRAINT = 'outbox_payload_size', TABLE = 'outbox';
            END IF;
            INSERT INTO {s}.outbox (event_id, topic, type, key, version, data, headers, source)
            VALUES (new_id, p_topic, p_type, p_key, p_version, encoded, p_headers, p_source)
            RETURNING event_id INTO new_id;
            RETURN new_id;
        END
        $$;
        IF definer THEN
            ALTER FUNCTION {s}.outbox_record(text, text, json, text, bigint, uuid, jsonb, text) SECURITY DEFINER;
        END IF;
    END
    $replace$
"""

SEQUENCE = "CREATE SEQUENCE IF NOT EXISTS {s}.outbox_version"

#: The sequence keeps versions increasing if the clock goes back. The clock keeps them increasing if the sequence goes
#: back, as in a restore. Any role may take a version, but only this function may set the sequence.
NEXT_VERSION = """
    CREATE OR REPLACE FUNCTION {s}._outbox_next_version() RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    DECLARE
        microseconds bigint := date_part('epoch', clock_timestamp()) * 1000000;
        -- Other sessions cannot take a million versions between the nextval and the setval below.
        lowest bigint := microseconds - 1000000;
        version bigint := nextval('{s}.outbox_version');
    BEGIN
        IF version >= lowest THEN
            RETURN version;
        END IF;
        BEGIN
            PERFORM pg_advisory_xact_lock(hashtextextended('{s}.outbox_version', 0));
            PERFORM setval('{s}.outbox_version', microseconds) WHERE nextval('{s}.outbox_version') < lowest;
            RAISE no_data_found;  -- the rollback releases the lock, and does not undo setval
        EXCEPTION WHEN no_data_found THEN
            RETURN nextval('{s}.outbox_version');
        END;
    END
    $$
"""

#: Returns the arguments of a table's or partition's row trigger, each of which ends with a zero byte.
DEFINITION = """
    CREATE OR REPLACE FUNCTION {s}._outbox_definition(p_relation regclass) RETURNS TABLE (topic text, type text)
    LANGUAGE sql STABLE AS $$
        SELECT convert_from(substring(tgargs FOR topic_end - 1), getdatabaseencoding()),
               convert_from(btrim(substring(tgargs FROM topic_end), zero), getdatabaseencoding())
        FROM pg_catalog.pg_trigger, decode('00', 'hex') AS zero, position(zero IN tgargs) AS topic_end
        WHERE tgrelid = p_relation AND tgname = 'outbox_changes'
    $$
"""

#: Records the current state of `p_row`'s key. The trigger's own row may be out of date, because other triggers may have
#: changed it since. `p_location` is the ctid of a new row, and NULL for an old one.
RECORD_STATE = """
    CREATE OR REPLACE FUNCTION {s}._outbox_record_state(
        p_relation regclass, p_topic text, p_type text, p_row anyelement, p_location tid
    ) RETURNS void LANGUAGE plpgsql AS $$
    DECLARE
        root regclass := coalesce(pg_partition_root(p_relation), p_relation);
        key text := {key}(p_row);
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
            payloads := ARRAY(SELECT * FROM {current}(p_row));
        END IF;
        -- Above READ COMMITTED, a key has two visible rows if another transaction has deleted the earlier one.
        IF NOT needs_lookup OR cardinality(payloads) > 1 THEN
            payloads := CASE WHEN p_location IS NOT NULL THEN ARRAY[{payload}(p_row)] END;
        END IF;
        IF payloads[1] IS NOT NULL THEN
            PERFORM {s}.outbox_record(p_topic, p_type || '.saved', payloads[1]::json, key, {s}._outbox_next_version());
        ELSIF length(key) BETWEEN 1 AND 200 THEN  -- no copy can have any other key
            PERFORM {s}.outbox_record(p_topic, p_type || '.deleted', '{}', key, {s}._outbox_next_version());
        END IF;
    END
    $$
"""

#: Records the deletion of the rows of `p_relation`, and of its partitions that have no TRUNCATE trigger of their own.
RECORD_TRUNCATE = """
    CREATE OR REPLACE FUNCTION {s}._outbox_record_truncate(p_relation regclass) RETURNS void LANGUAGE plpgsql AS $$
    DECLARE
        root regclass := coalesce(pg_partition_root(p_relation), p_relation);
        definition record;
        part regclass;
    BEGIN
        SELECT * INTO definition FROM {s}._outbox_definition(p_relation);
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
                'SELECT count({s}.outbox_record($1, $2, $3, key, {s}._outbox_next_version())) '
                'FROM (SELECT {key}(r.*) AS key FROM ONLY %s r) deleted WHERE length(key) BETWEEN 1 AND 200', part)
            USING definition.topic, definition.type || '.deleted', '{}'::json;
        END LOOP;
    END
    $$
"""

#: The settings make keys and payloads independent of the writer's session; `outbox record-rows` copies them. A plan
#: that was cached while the table was empty must not scan it for each row of a bulk load.
DISPATCH = """
    CREATE OR REPLACE FUNCTION {s}._outbox_dispatch(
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
            PERFORM {s}._outbox_record_truncate(p_relation);
        ELSIF p_operation = 'INSERT' THEN
            PERFORM {s}._outbox_record_state(p_relation, p_topic, p_type, p_new, p_location);
        ELSIF p_operation = 'DELETE' THEN
            PERFORM {s}._outbox_record_state(p_relation, p_topic, p_type, p_old, NULL);
        ELSIF {key}(p_old) <> {key}(p_new) THEN
            PERFORM {s}._outbox_record_state(p_relation, p_topic, p_type, p_old, NULL);
            PERFORM {s}._outbox_record_state(p_relation, p_topic, p_type, p_new, p_location);
        ELSIF {payload}(p_old) <> {payload}(p_new) THEN
            PERFORM {s}._outbox_record_state(p_relation, p_topic, p_type, p_new, p_location);
        END IF;
    END
    $$
"""

#: Returns an expression for the JSON text of a column of the row `r`. Decimals become strings, because a JSON parser
#: would round them to floats.
COLUMN_JSON = """
    CREATE OR REPLACE FUNCTION {s}._outbox_column_json(p_table regclass, p_column text)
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
    $$
"""

#: Raises the errors that would otherwise reach the application's next write, or make a copy wrong.
CHECK_TABLE = """
    CREATE OR REPLACE FUNCTION {s}._outbox_check_table(p_table regclass, p_topic text, p_type text)
    RETURNS void LANGUAGE plpgsql AS $$
    DECLARE
        relation pg_class := (SELECT c FROM pg_class c WHERE oid = p_table);
        same_topic regclass := (
            SELECT min(tgrelid) FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
            WHERE pronamespace = '{s}'::regnamespace AND tgname = 'outbox_changes' AND tgparentid = 0
                AND (SELECT topic FROM {s}._outbox_definition(tgrelid)) = p_topic);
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
"""

#: The functions that these two create have no settings, so that the planner inlines them into cached plans.
CREATE_PAYLOAD = """
    CREATE OR REPLACE FUNCTION {s}._outbox_create_payload(p_table regclass, p_columns text[])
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
                '%L || %s', to_json(parts[2])::text || ':', {s}._outbox_column_json(p_table, parts[1]));
        END LOOP;
        EXECUTE format($payload$
            CREATE FUNCTION {payload}(r %1$s) RETURNS text STABLE
            RETURN '{' || array_to_string(ARRAY[%2$s]::text[], ',') || '}';
            GRANT EXECUTE ON FUNCTION {payload}(%1$s) TO PUBLIC
        $payload$, p_table, array_to_string(fields, ', '));
    END
    $$
"""

CREATE_KEY_AND_LOOKUP = """
    CREATE OR REPLACE FUNCTION {s}._outbox_create_key_and_lookup(p_table regclass) RETURNS void LANGUAGE plpgsql AS $$
    DECLARE
        key_values text[];
        same_key text;
        key text := $composite$ '[' || array_to_string(ARRAY[%s], ',') || ']' $composite$;
    BEGIN
        -- Each column is compared with its index's operator, which an extension may keep outside the search path.
        SELECT array_agg({s}._outbox_column_json(p_table, attname) ORDER BY place),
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
            CREATE FUNCTION {key}(r %1$s) RETURNS text STABLE RETURN %2$s;
            GRANT EXECUTE ON FUNCTION {key}(%1$s) TO PUBLIC
        $key$, p_table, format(key, array_to_string(key_values, ', ')));
        -- Values that are equal can still be different keys, as with citext.
        EXECUTE format($current$
            CREATE FUNCTION {current}(changed %1$s) RETURNS SETOF text STABLE BEGIN ATOMIC
                SELECT {payload}(r.*) FROM %1$s r WHERE %2$s AND {key}(r.*) = {key}($1);
            END
        $current$, p_table, same_key);
    END
    $$
"""

CREATE_TRIGGERS = """
    CREATE OR REPLACE FUNCTION {s}._outbox_create_triggers(p_table regclass, p_topic text, p_type text)
    RETURNS void LANGUAGE plpgsql AS $$
    DECLARE
        recorder text := '{s}._outbox_changes_' || (
            SELECT coalesce(max(substring(proname FROM '^_outbox_changes_([0-9]+)$')::integer), 0) + 1
            FROM pg_proc WHERE pronamespace = '{s}'::regnamespace);
        owner regrole := (SELECT relowner FROM pg_class WHERE oid = p_table);
        kind text := 'TRIGGER';
        timing text := '';
        part regclass;
    BEGIN
        EXECUTE format($function$
            CREATE FUNCTION %s() RETURNS trigger
            LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
            BEGIN
                PERFORM {s}._outbox_dispatch(TG_OP, TG_RELID, TG_ARGV[0], TG_ARGV[1], OLD, NEW, NEW.ctid);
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
            kind, p_table, timing, format('{current}(%s)', p_table), recorder, p_topic, p_type);
        EXECUTE format('CREATE TRIGGER outbox_truncate BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s()', p_table, recorder);
        FOR part IN SELECT relid FROM pg_partition_tree(p_table) WHERE level > 0 LOOP
            EXECUTE format(
                'CREATE OR REPLACE TRIGGER outbox_truncate_partition BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s()',
                part, recorder);
        END LOOP;
    END
    $$
"""

#: With this search path, a regclass is printed with its schema, as in the trigger function's comment.
STOP_RECORDING = """
    CREATE OR REPLACE FUNCTION {s}.outbox_stop_recording(p_table regclass) RETURNS void LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
    DECLARE
        recorder regprocedure;
        owner regrole;
    BEGIN
        FOR recorder, owner IN
            SELECT oid, proowner FROM pg_proc p
            WHERE pronamespace = '{s}'::regnamespace AND starts_with(proname, '_outbox_changes_') AND coalesce(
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
        EXECUTE format('DROP FUNCTION IF EXISTS {current}(%1$s), {key}(%1$s), {payload}(%1$s)', p_table);
    END
    $$
"""

RECORD_CHANGES = """
    CREATE OR REPLACE FUNCTION {s}.outbox_record_changes(p_table regclass, p_topic text, p_type text, p_columns text[])
    RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
    BEGIN
        IF num_nulls(p_table, p_topic, p_type, p_columns) > 0 THEN
            RAISE null_value_not_allowed USING MESSAGE = 'the table, topic, type and columns must not be NULL';
        END IF;
        PERFORM {s}.outbox_stop_recording(p_table);
        PERFORM {s}._outbox_check_table(p_table, p_topic, p_type);
        PERFORM {s}._outbox_create_payload(p_table, p_columns);
        PERFORM {s}._outbox_create_key_and_lookup(p_table);
        PERFORM {s}._outbox_create_triggers(p_table, p_topic, p_type);
    END
    $$
"""

COMMENTS = (
    """
    COMMENT ON FUNCTION {s}.outbox_record_changes IS
    'Record each change of a table as a versioned event, TYPE.saved or TYPE.deleted: table, topic, type, and the '
    'columns of the payload. Another call replaces them. Record the existing rows with `outbox record-rows`.'
    """,
    "COMMENT ON FUNCTION {s}.outbox_stop_recording IS 'Undo outbox_record_changes, if it was called for this table.'",
)

#: Without the shared functions, the writes to a recorded table would fail.
DROP_RECORDERS = """
    DO $$
    DECLARE
        recorder regprocedure;
        recorded regclass;
    BEGIN
        FOR recorder IN
            SELECT oid FROM pg_catalog.pg_proc
            WHERE pronamespace = '{s}'::regnamespace AND starts_with(proname, '_outbox_changes_')
        LOOP
            recorded := (SELECT min(tgrelid) FROM pg_catalog.pg_trigger WHERE tgfoid = recorder AND tgparentid = 0);
            IF recorded IS NOT NULL THEN
                RAISE dependent_objects_still_exist USING MESSAGE = format(
                    'table %s is recorded; call outbox_stop_recording first', recorded);
            END IF;
            EXECUTE format('DROP FUNCTION %s', recorder);
        END LOOP;
    END
    $$
"""

FUNCTIONS = {
    "_outbox_new_id": NEW_ID,
    "_outbox_next_version": NEXT_VERSION,
    "_outbox_definition": DEFINITION,
    "_outbox_record_state": RECORD_STATE,
    "_outbox_record_truncate": RECORD_TRUNCATE,
    "_outbox_dispatch": DISPATCH,
    "_outbox_column_json": COLUMN_JSON,
    "_outbox_check_table": CHECK_TABLE,
    "_outbox_create_payload": CREATE_PAYLOAD,
    "_outbox_create_key_and_lookup": CREATE_KEY_AND_LOOKUP,
    "_outbox_create_triggers": CREATE_TRIGGERS,
    "outbox_stop_recording": STOP_RECORDING,
    "outbox_record_changes": RECORD_CHANGES,
}


def upgrade(schema: str) -> None:
    """`schema` is already quoted. The objects may exist, if the outbox's tables were dropped to make a shard."""
    for statement in (REPLACE_RECORD, SEQUENCE, *FUNCTIONS.values(), *COMMENTS):
        for placeholder, name in NAMES.items():
            statement = statement.replace(placeholder, name)
        op.execute(statement.replace("{id}", ID).replace("{s}", schema))
    # Default privileges may withhold EXECUTE. The public functions and the tables decide what a role can do.
    private = ", ".join(f"{schema}.{name}" for name in FUNCTIONS if name.startswith("_"))
    op.execute(f"GRANT EXECUTE ON FUNCTION {private} TO PUBLIC")


def downgrade(schema: str) -> None:
    op.execute(DROP_RECORDERS.replace("{s}", schema))
    for name in FUNCTIONS:
        op.execute(f"DROP FUNCTION {schema}.{name}")
    op.execute(f"DROP SEQUENCE {schema}.outbox_version")
