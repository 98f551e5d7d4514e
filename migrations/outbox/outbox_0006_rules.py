"""Replace ten CHECK constraints with one trigger function.

PostgreSQL prepares constraints for every statement, which costs more than the rest of an INSERT. Violations still
report the constraint name. Existing rows are not validated, to keep the lock short.

Unlike a function in a constraint, a trigger function requires no EXECUTE privilege from producers (some sites
revoke it from PUBLIC), and previously detached partitions can still be attached.
"""

from alembic import op

revision = "outbox_0006"
down_revision = "outbox_0005"
branch_labels = None
depends_on = None

#: The previous constraints, for the downgrade.
BEFORE = {
    "outbox_topic_name": "topic ~ '^[A-Za-z0-9][A-Za-z0-9._/-]{0,199}$'",
    "outbox_type_length": "length(type) BETWEEN 1 AND 200",
    "outbox_key_length": "length(key) BETWEEN 1 AND 200",
    "outbox_version_not_negative": "version >= 0",
    "outbox_content_type_ascii": "content_type ~ '^[!-~][ -~]{0,199}$'",
    "outbox_source_length": "length(source) BETWEEN 1 AND 200",
    "outbox_headers_strings": """
        jsonb_typeof(headers) = 'object'
        AND NOT jsonb_path_exists(headers, 'strict $.* ? (@.type() != "string")', '{}', true)
        AND NOT jsonb_path_exists(headers, '$.keyvalue() ? (!(@.key like_regex "^[a-z][a-z0-9]{0,39}$"))')
        AND NOT headers ?| ARRAY['id', 'source', 'specversion', 'type', 'subject', 'time', 'datacontenttype', 'dataschema', 'data',
                                 'database64', 'version', 'batch', 'topic']
    """,
    "outbox_queue_name": "NOT starts_with(topic, 'queue/') OR topic ~ '^queue/[A-Za-z0-9][A-Za-z0-9._-]{0,99}$'",
    "outbox_headers_number": "jsonb_array_length(jsonb_path_query_array(headers, '$.keyvalue()', '{}', true)) <= 32",
    "outbox_headers_size": "octet_length(headers::text) <= 70000",
}
#: A rule whose column is NULL holds, as in a CHECK. `*` and a length are much faster than `{0,199}`.
FUNCTION = """
    CREATE FUNCTION {s}.outbox_rules() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
    DECLARE
        topic text := NEW.topic;
        headers jsonb := NEW.headers;
        broken text;
    BEGIN
        broken := CASE
            WHEN length(topic) > 200 OR topic !~ '^[A-Za-z0-9][A-Za-z0-9._/-]*$' THEN 'outbox_topic_name'
            WHEN starts_with(topic, 'queue/') AND topic !~ '^queue/[A-Za-z0-9][A-Za-z0-9._-]{0,99}$' THEN 'outbox_queue_name'
            WHEN length(NEW.type) NOT BETWEEN 1 AND 200 THEN 'outbox_type_length'
            WHEN length(NEW.key) NOT BETWEEN 1 AND 200 THEN 'outbox_key_length'
            WHEN NEW.version < 0 THEN 'outbox_version_not_negative'
            WHEN NEW.content_type !~ '^[!-~][ -~]{0,199}$' THEN 'outbox_content_type_ascii'
            WHEN length(NEW.source) NOT BETWEEN 1 AND 200 THEN 'outbox_source_length'
        END;
        IF broken IS NULL AND headers IS NOT NULL THEN
            broken := CASE
                WHEN NOT ({strings}) THEN 'outbox_headers_strings'
                WHEN NOT ({number}) THEN 'outbox_headers_number'
                WHEN NOT ({size}) THEN 'outbox_headers_size'
            END;
        END IF;
        IF broken IS NULL THEN
            RETURN NEW;
        END IF;
        RAISE check_violation USING
            MESSAGE = 'the new row breaks the rule ' || broken || ' of the outbox', CONSTRAINT = broken, TABLE = 'outbox';
    END
    $$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    function = FUNCTION.replace("{s}", schema)
    for rule in ("strings", "number", "size"):
        function = function.replace(f"{{{rule}}}", BEFORE[f"outbox_headers_{rule}"])
    op.execute(function)
    dropped = ", ".join(f"DROP CONSTRAINT IF EXISTS {name}" for name in BEFORE)
    op.execute(f"ALTER TABLE {schema}.outbox {dropped}")
    op.execute(
        f"CREATE TRIGGER outbox_rules BEFORE INSERT ON {schema}.outbox FOR EACH ROW EXECUTE FUNCTION {schema}.outbox_rules()"
    )


def downgrade(schema: str) -> None:
    op.execute(f"DROP TRIGGER outbox_rules ON {schema}.outbox")
    op.execute(f"DROP FUNCTION {schema}.outbox_rules")
    for name, rule in BEFORE.items():
        op.execute(f"ALTER TABLE {schema}.outbox ADD CONSTRAINT {name} CHECK ({rule}) NOT VALID")
