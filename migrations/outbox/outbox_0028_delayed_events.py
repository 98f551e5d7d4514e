"""Let producers record delayed events in outbox_delayed (see `outbox.relay.delayed_events`).

Every role that may insert into the outbox may now insert into that table too, so that producers need no further step.
A relay of 0.8.0 releases only the rows of queues, so it leaves these rows waiting.

A delayed event has a header and passes `outbox_rules` twice, so that function now checks the same rules faster.
"""

from alembic import op

revision = "outbox_0028"
down_revision = "outbox_0027"
branch_labels = None
depends_on = None

RULES = """
CREATE OR REPLACE FUNCTION {s}.outbox_rules() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
DECLARE
    topic text := NEW.topic;
    headers jsonb := NEW.headers;
    names jsonb;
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
        names := jsonb_path_query_array(headers, '$.keyvalue().key', '{}', true);
        broken := CASE
            WHEN NOT (
                jsonb_typeof(headers) = 'object'
                AND NOT jsonb_path_exists(headers, 'strict $.* ? (@.type() != "string")', '{}', true)
                AND NOT jsonb_path_exists(names, '$[*] ? (!(@ like_regex "^[a-z][a-z0-9]*$"))')
                -- jsonb stores the longest key last. A bound in the pattern would make it several times slower.
                AND length(names ->> -1) <= 40
                AND NOT headers ?| ARRAY['id', 'source', 'specversion', 'type', 'subject', 'time', 'datacontenttype',
                                         'dataschema', 'data', 'database64', 'version', 'batch', 'topic']
            ) THEN 'outbox_headers_strings'
            WHEN jsonb_array_length(names) > 32 THEN 'outbox_headers_number'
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
"""

#: The generated writer role has INSERT on columns, and other roles have it on the table.
GRANT_TO_PRODUCERS = """
    DO $grant_to_producers$
    DECLARE
        producer text;
    BEGIN
        FOR producer IN
            SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM (
                SELECT coalesce(relacl, pg_catalog.acldefault('r', relowner)) FROM pg_catalog.pg_class
                WHERE oid = '{s}.outbox'::regclass
                UNION ALL
                SELECT attacl FROM pg_catalog.pg_attribute WHERE attrelid = '{s}.outbox'::regclass AND attname = 'data'
            ) AS lists (acl), pg_catalog.aclexplode(acl)
            WHERE privilege_type = 'INSERT' AND grantee <> (
                SELECT relowner FROM pg_catalog.pg_class WHERE oid = '{s}.outbox_delayed'::regclass)
        LOOP
            EXECUTE 'GRANT INSERT ON {s}.outbox_delayed TO ' || producer;
        END LOOP;
    END
    $grant_to_producers$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted. No statement locks the outbox or reads a row."""
    op.execute(RULES.replace("{s}", schema))
    op.execute(f"ALTER TABLE {schema}.outbox_delayed ALTER created_at SET DEFAULT clock_timestamp()")
    op.execute(
        f"CREATE TRIGGER outbox_rules BEFORE INSERT ON {schema}.outbox_delayed "
        f"FOR EACH ROW EXECUTE FUNCTION {schema}.outbox_rules()"
    )
    op.execute(GRANT_TO_PRODUCERS.format(s=schema))


def downgrade(schema: str) -> None:
    """The privileges stay, and delayed events go on waiting."""
    op.execute(f"DROP TRIGGER outbox_rules ON {schema}.outbox_delayed")
    op.execute(f"ALTER TABLE {schema}.outbox_delayed ALTER created_at DROP DEFAULT")
    earlier = op.get_context().script.get_revision("outbox_0018").module.FUNCTIONS["outbox_rules"]
    op.execute(f"CREATE OR REPLACE FUNCTION {schema}.outbox_rules{earlier}")
