"""Add the tables for Order.KEY: the unfinished events of each key, and the workers that read each lane."""

from alembic import op

revision = "consumer_0009"
down_revision = "consumer_0008"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    for statement in STATEMENTS:
        op.execute(statement.replace("{s}", schema))
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))


def downgrade(schema: str) -> None:
    for statement in BACK:
        op.execute(statement.replace("{s}", schema))


STATEMENTS = (
    """
    CREATE TABLE {s}.consumer_key_backlog (
        consumer text   NOT NULL,
        topic    text   NOT NULL,
        key      text   NOT NULL,
        position bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
        event_id uuid   NOT NULL,
        CONSTRAINT consumer_key_backlog_pkey PRIMARY KEY (consumer, topic, key, position),
        CONSTRAINT consumer_key_backlog_event UNIQUE (event_id, consumer)
    )
    """,
    # Updated every second. The free space keeps those updates on the same page.
    """
    CREATE TABLE {s}.consumer_workers (
        consumer   text        NOT NULL,
        token      uuid        NOT NULL,
        name       text        NOT NULL,
        lanes      text[]      NOT NULL,
        expires_at timestamptz NOT NULL,
        CONSTRAINT consumer_workers_pkey PRIMARY KEY (consumer, token)
    ) WITH (fillfactor = 50)
    """,
    """
    CREATE TABLE {s}.consumer_lanes (
        consumer text NOT NULL,
        stream   text NOT NULL,
        owner    uuid NOT NULL,
        CONSTRAINT consumer_lanes_pkey PRIMARY KEY (consumer, stream)
    )
    """,
    # NOT VALID avoids a scan under lock. Existing rows satisfy the previous, stricter constraints.
    """
    ALTER TABLE {s}.message_failures
        ALTER COLUMN next_attempt_at DROP NOT NULL,
        DROP CONSTRAINT message_failures_reason,
        DROP CONSTRAINT message_failures_wait,
        ADD CONSTRAINT message_failures_reason
            CHECK (reason IN ('failed', 'no_handler', 'gap', 'key_blocked')) NOT VALID,
        ADD CONSTRAINT message_failures_wait
            CHECK ((reason IN ('failed', 'key_blocked')) = (give_up_at IS NULL)) NOT VALID,
        ADD CONSTRAINT message_failures_scheduled
            CHECK (next_attempt_at IS NOT NULL OR reason = 'key_blocked') NOT VALID
    """,
)
BACK = (
    # Parked events become ordinary retries, so that they are not lost.
    """
    UPDATE {s}.message_failures SET reason = 'failed', next_attempt_at = coalesce(next_attempt_at, now())
    WHERE reason = 'key_blocked'
    """,
    """
    ALTER TABLE {s}.message_failures
        ALTER COLUMN next_attempt_at SET NOT NULL,
        DROP CONSTRAINT message_failures_reason,
        DROP CONSTRAINT message_failures_wait,
        DROP CONSTRAINT message_failures_scheduled,
        ADD CONSTRAINT message_failures_reason CHECK (reason IN ('failed', 'no_handler', 'gap')),
        ADD CONSTRAINT message_failures_wait CHECK ((reason = 'failed') = (give_up_at IS NULL))
    """,
    "DROP TABLE {s}.consumer_key_backlog, {s}.consumer_workers, {s}.consumer_lanes",
)
#: Gives the new tables the grants of message_failures, so that existing roles keep working.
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
              AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_key_backlog, ' || prefix
                || 'consumer_workers, ' || prefix || 'consumer_lanes TO ' || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
