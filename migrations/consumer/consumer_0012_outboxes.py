"""Add the table of the outboxes that each consumer has found."""

from alembic import op

revision = "consumer_0012"
down_revision = "consumer_0011"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.consumer_outboxes (
        consumer text    NOT NULL,
        topic    text    NOT NULL,
        outbox   text    NOT NULL,
        lanes    integer NOT NULL,
        retired  boolean NOT NULL DEFAULT false,
        joined   boolean NOT NULL DEFAULT false,
        CONSTRAINT consumer_outboxes_pkey PRIMARY KEY (consumer, topic, outbox)
    )
    """)
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))


def downgrade(schema: str) -> None:
    op.execute(f"DROP TABLE {schema}.consumer_outboxes")


#: Gives the new table the grants of consumer_positions, so that existing roles keep working.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT a.privilege_type, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || 'consumer_positions')::regclass
              AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE')
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_outboxes TO '
                || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
