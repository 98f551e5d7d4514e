"""Add the table of the schedules of periodic jobs, and the reason ``scheduled`` for their waiting jobs."""

from alembic import op

revision = "consumer_0014"
down_revision = "consumer_0013"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.consumer_schedules (
        consumer      text        NOT NULL,
        type          text        NOT NULL,
        definition    text        NOT NULL,
        checked_until timestamptz NOT NULL,
        next_tick     timestamptz NOT NULL,
        last_tick     timestamptz,
        last_job_id   uuid,
        CONSTRAINT consumer_schedules_pkey PRIMARY KEY (consumer, type)
    )
    """)
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))
    # Last, because this lock also blocks reads. Existing rows satisfy the constraints, so they are not scanned.
    _allow_reasons(schema, "'failed', 'key_blocked', 'scheduled'")


def downgrade(schema: str) -> None:
    op.execute(f"UPDATE {schema}.message_failures SET reason = 'failed' WHERE reason = 'scheduled'")  # noqa: S608
    _allow_reasons(schema, "'failed', 'key_blocked'")
    op.execute(f"DROP TABLE {schema}.consumer_schedules")


def _allow_reasons(schema: str, without_deadline: str) -> None:
    op.execute(f"""
    ALTER TABLE {schema}.message_failures
        DROP CONSTRAINT message_failures_reason,
        DROP CONSTRAINT message_failures_wait,
        ADD CONSTRAINT message_failures_reason CHECK (reason IN ('no_handler', 'gap', {without_deadline})) NOT VALID,
        ADD CONSTRAINT message_failures_wait CHECK ((reason IN ({without_deadline})) = (give_up_at IS NULL)) NOT VALID
    """)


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
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_schedules TO '
                || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
