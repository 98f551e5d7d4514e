"""Mark the fields whose JSON does not show a kept copy their value, such as JSON null.

``recorded_tables.sql`` explains the marks. Snapshots have them at once, and events after the next renewal, which
``outbox migrate`` and a starting relay perform.
"""

from alembic import op

revision = "outbox_0026"
down_revision = "outbox_0024"
branch_labels = None
depends_on = None

FUNCTIONS = (
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_expressions(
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
        mark := NULL;
        IF NOT {s}._outbox_has_json_cast(base) THEN
            mark := {s}._outbox_mark(format('r.%I', name), base);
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
$$
""",
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_mark(p_value text, p_base regtype) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE
    output regproc;
    element_output regproc;
    has_other_bounds text := format($bounds$strpos(replace(array_dims(%s), '[1:', ''), '[') > 0$bounds$, p_value);
    is_ambiguous text := format('NOT {s}._outbox_survives_json(coalesce(%s, NULL))', p_value);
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
$$
""",
    r"""
CREATE OR REPLACE FUNCTION {s}._outbox_survives_json(p_value anyelement) RETURNS boolean
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN concat(ROW(p_value)) = concat(json_populate_record(ROW(p_value), json_build_object('f1', p_value)));
EXCEPTION
    WHEN data_exception OR syntax_error OR internal_error THEN  -- hstore raises the last before PostgreSQL 16
        RETURN false;
    WHEN OTHERS THEN  -- as from a domain's constraint, which says nothing about JSON and must not fail the write
        RETURN NULL;
END
$$
""",
)

NEW_FUNCTIONS = "{s}._outbox_mark, {s}._outbox_survives_json"

#: Writes would fail if a recorder still called a dropped function.
RENEW_RECORDERS = """
    DO $renew_recorders$
    DECLARE
        recorded regclass;
    BEGIN
        PERFORM {s}._outbox_maintain(definition ->> 'topic') FROM {s}._outbox_definitions();
        SELECT relation INTO recorded FROM {s}._outbox_definitions() JOIN pg_catalog.pg_proc p ON p.oid = recorder
        WHERE relation IS NOT NULL AND strpos(prosrc, '_outbox_survives_json') > 0;
        IF FOUND THEN
            RAISE dependent_objects_still_exist USING MESSAGE = format(
                'cannot renew the trigger function of table %s; try again, or call outbox_stop_recording', recorded);
        END IF;
    END
    $renew_recorders$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    for statement in (*FUNCTIONS, f"GRANT EXECUTE ON FUNCTION {NEW_FUNCTIONS} TO PUBLIC"):
        op.execute(statement.replace("{s}", schema))


def downgrade(schema: str) -> None:
    earlier = op.get_context().script.get_revision("outbox_0021").module.FUNCTIONS["_outbox_expressions"]
    statements = [
        f"CREATE OR REPLACE FUNCTION {{s}}._outbox_expressions{earlier}",
        RENEW_RECORDERS,
        f"DROP FUNCTION {NEW_FUNCTIONS}",
    ]
    for statement in statements:
        op.execute(statement.replace("{s}", schema))
