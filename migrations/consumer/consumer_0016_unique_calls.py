"""Add the table of the calls of tasks that are unique while pending, and validate an empty ledger."""

from alembic import op

revision = "consumer_0016"
down_revision = "consumer_0015"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.consumer_unique_calls (
        consumer   text    NOT NULL,
        job_id     uuid    NOT NULL,
        position   bigint  GENERATED ALWAYS AS IDENTITY,
        type       text    NOT NULL,
        key        text    NOT NULL,
        run_at     timestamptz,
        expires_at timestamptz,
        state      text    NOT NULL DEFAULT 'waiting',
        CONSTRAINT consumer_unique_calls_state CHECK (state IN ('waiting', 'started', 'superseded')),
        CONSTRAINT consumer_unique_calls_pkey PRIMARY KEY (consumer, job_id, position)
    )
    """)
    op.execute(f"""
    CREATE INDEX consumer_unique_calls_waiting ON {schema}.consumer_unique_calls (consumer, type, key, position)
    WHERE state = 'waiting'
    """)
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))
    # A dump adds a NOT VALID constraint separately, which can deadlock with the loading of a partition in a parallel
    # restore. A ledger with rows is left to the operator, because the scan would prolong the migration's locks.
    op.execute(f"""
    DO $validate_ledger$ BEGIN
        IF NOT EXISTS (SELECT FROM {schema}.processed_messages) THEN
            ALTER TABLE {schema}.processed_messages VALIDATE CONSTRAINT processed_messages_outcome;
        END IF;
    END $validate_ledger$
    """)


def downgrade(schema: str) -> None:
    op.execute(f"DROP TABLE {schema}.consumer_unique_calls")


#: Gives the new table the grants of consumer_lanes, which only workers change, so that existing roles keep working.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT a.privilege_type, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || 'consumer_lanes')::regclass
              AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_unique_calls TO '
                || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
