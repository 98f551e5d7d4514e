-- The functions that exist only for earlier releases. This file continues schema.sql, whose header applies here.


-- Version 0.6.0 -------------------------------------------------------------------------------------------------------

-- Drops the objects of a recording that outbox_0016 made and that outbox_0018 could not convert. Its trigger function
-- survives a CASCADE, and its comment names the table.
CREATE FUNCTION _outbox_stop_unconverted(p_table regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    recorder regprocedure;
    owner regrole;
BEGIN
    FOR recorder, owner IN
        SELECT oid, proowner FROM pg_proc p
        WHERE pronamespace = '"public"'::regnamespace AND proname ~ '^_outbox_changes_' AND coalesce(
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
            DROP FUNCTION IF EXISTS "public"._outbox_current__call_outbox_stop_recording_first(%2$s),
                "public"._outbox_key__call_outbox_stop_recording_first(%2$s),
                "public"._outbox_payload__call_outbox_stop_recording_first(%2$s)
        $drop$, recorder, p_table);
    END LOOP;
END
$$;


-- Version 0.7.0 -------------------------------------------------------------------------------------------------------

-- Its processes can run beside a later release. Its recorders and readers remain in a write that overlaps outbox_0021,
-- and in any recording that the migrating role could not convert.

-- For a recorder.
CREATE FUNCTION _outbox_renew(
    p_row anyelement, p_table regclass, p_definition jsonb,
    p_written regclass DEFAULT NULL, p_inserted bigint DEFAULT NULL, p_location tid DEFAULT NULL
) RETURNS void LANGUAGE sql AS $$
$$;

-- For a recorder.
CREATE FUNCTION _outbox_note_gap(p_definition jsonb) RETURNS void LANGUAGE sql AS $$
    SELECT "public"._outbox_flag(p_definition, '{gap}')
$$;

-- For a recorder, which then takes the slower path. If any is not converted, this keeps the body of outbox_0018.
CREATE FUNCTION _outbox_signature(p_table regclass, p_names text[]) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT NULL::bigint
$$;

-- For a reader.
CREATE FUNCTION _outbox_read_query(p_topic text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN "public"._outbox_rows_query(p_topic, NULL);
END
$$;

-- For the status.
CREATE FUNCTION _outbox_staleness(p_known jsonb, p_shape jsonb, p_written oid, p_had_rows boolean)
RETURNS text LANGUAGE sql AS $$
    SELECT min(reason) FROM "public"._outbox_differences(p_known, p_shape) AS reason
$$;

-- For `outbox record-rows`.
CREATE FUNCTION _outbox_observe(
    p_topic text, p_with_rows oid[] DEFAULT NULL, p_written oid DEFAULT NULL, p_had_rows boolean DEFAULT NULL,
    p_emptied oid[] DEFAULT '{}'
) RETURNS oid[] LANGUAGE sql AS $$
    SELECT '{}'::oid[] FROM "public"._outbox_note_shape(p_topic)
$$;

GRANT EXECUTE ON FUNCTION
    _outbox_stop_unconverted, _outbox_renew, _outbox_note_gap, _outbox_signature, _outbox_read_query, _outbox_staleness,
    _outbox_observe
TO PUBLIC;
