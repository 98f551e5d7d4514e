"""Add the table of paused consumers, and the column for dead letters that await an on_dead callback."""

from alembic import op

revision = "consumer_0008"
down_revision = "consumer_0007"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.consumer_pauses (
        consumer  text        NOT NULL CONSTRAINT consumer_pauses_pkey PRIMARY KEY,
        paused_at timestamptz NOT NULL DEFAULT clock_timestamp()
    )
    """)
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))
    # Nullable and without a default, so the table is not rewritten.
    op.execute(f"ALTER TABLE {schema}.message_failures ADD COLUMN dead_letter text")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.message_failures DROP COLUMN dead_letter")
    op.execute(f"DROP TABLE {schema}.consumer_pauses")


#: Gives the new table the grants of message_failures, so that existing roles keep working.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT a.privilege_type, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || 'message_failures')::regclass
              AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_pauses TO ' || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
