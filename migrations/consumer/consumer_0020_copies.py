"""Add the state of kept copies, and the function that gives their keys one form."""

from alembic import op

revision = "consumer_0020"
down_revision = "consumer_0019"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.consumer_copies (
        consumer      text    NOT NULL,
        topic         text    NOT NULL,
        outbox        text    NOT NULL,
        fit           jsonb   NOT NULL,
        complete      text[]  NOT NULL DEFAULT '{{}}',
        floor         bigint  NOT NULL DEFAULT 0,
        resync        jsonb,
        begun_at      timestamptz,
        claimed_until timestamptz,
        outcome       jsonb,
        compared_at   timestamptz,
        failing_since timestamptz,
        CONSTRAINT consumer_copies_pkey PRIMARY KEY (consumer, topic, outbox)
    )
    """)
    op.execute(f"CREATE OR REPLACE FUNCTION {schema}._consumer_key{KEY_FUNCTION}")
    op.execute(f"GRANT EXECUTE ON FUNCTION {schema}._consumer_key TO PUBLIC")
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))


def downgrade(schema: str) -> None:
    op.execute(f"DROP FUNCTION {schema}._consumer_key")
    op.execute(f"DROP TABLE {schema}.consumer_copies")


KEY_FUNCTION = """(anyelement) RETURNS json LANGUAGE sql STABLE
SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'iso_8601'
SET extra_float_digits = 1 SET bytea_output = 'hex' AS $$
    SELECT pg_catalog.to_json($1)
$$"""

#: Existing roles keep working. The grants of entity_versions cover the application's role, and those of
#: consumer_retention cover workers and operators. The relay's role, which only reads that table, gets nothing.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT a.privilege_type, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || 'entity_versions')::regclass AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE')
               OR c.oid = (prefix || 'consumer_retention')::regclass AND a.privilege_type = 'DELETE'
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_copies TO ' || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
