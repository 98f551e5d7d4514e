-- The functions that the migrations keep for the recordings of earlier releases. This file continues schema.sql, whose
-- header applies here.


-- Version 0.8.0 -------------------------------------------------------------------------------------------------------

-- Every new definition passes through this. Its member casts listed the columns whose values were recorded through
-- their type's cast to json. outbox_0027 ensures that there are none.
CREATE FUNCTION _outbox_narrow_casts(p_table regclass, p_definition jsonb) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT jsonb_set(p_definition, '{casts}', '[]')
$$;


-- Version 0.7.0 -------------------------------------------------------------------------------------------------------

-- Its recorder still runs in a write that overlaps the conversion, which waits for no write.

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

-- For a recorder, which then takes the slower path.
CREATE FUNCTION _outbox_signature(p_table regclass, p_names text[]) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT NULL::bigint
$$;

-- Unused.
CREATE FUNCTION _outbox_staleness(p_known jsonb, p_shape jsonb, p_written oid, p_had_rows boolean)
RETURNS text LANGUAGE sql AS $$
    SELECT min(reason) FROM "public"._outbox_differences(p_known, p_shape) AS reason
$$;

-- Unused.
CREATE FUNCTION _outbox_observe(
    p_topic text, p_with_rows oid[] DEFAULT NULL, p_written oid DEFAULT NULL, p_had_rows boolean DEFAULT NULL,
    p_emptied oid[] DEFAULT '{}'
) RETURNS oid[] LANGUAGE sql AS $$
    SELECT '{}'::oid[] FROM "public"._outbox_note_shape(p_topic)
$$;

GRANT EXECUTE ON FUNCTION
    _outbox_narrow_casts, _outbox_renew, _outbox_note_gap, _outbox_signature, _outbox_staleness, _outbox_observe
TO PUBLIC;
