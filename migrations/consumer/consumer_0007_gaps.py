"""Add the tables that detect a restored or copied database, and those that track its missing events."""

from alembic import op

revision = "consumer_0007"
down_revision = "consumer_0006"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    for statement in STATEMENTS:
        op.execute(statement.replace("{s}", schema))
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))
    for column, comment in COMMENTS.items():
        op.execute(f"COMMENT ON COLUMN {schema}.{column} IS '{comment}'")


def downgrade(schema: str) -> None:
    for table in TABLES:
        op.execute(f"DROP TABLE {schema}.{table}")


TABLES = ("consumer_checkpoints", "consumer_positions", "consumer_gaps")
STATEMENTS = (
    # Updated before every acknowledgement. The free space keeps those updates on the same page.
    """
    CREATE TABLE {s}.consumer_checkpoints (
        consumer   text        NOT NULL,
        writer     uuid        NOT NULL,
        seq        bigint      NOT NULL,
        updated_at timestamptz NOT NULL DEFAULT now(),
        CONSTRAINT consumer_checkpoints_pkey PRIMARY KEY (consumer, writer)
    ) WITH (fillfactor = 50)
    """,
    """
    CREATE TABLE {s}.consumer_positions (
        consumer      text        NOT NULL,
        stream        text        NOT NULL,
        position      text,
        refused_since timestamptz,
        refused_until timestamptz,
        updated_at    timestamptz NOT NULL DEFAULT now(),
        CONSTRAINT consumer_positions_pkey PRIMARY KEY (consumer, stream)
    )
    """,
    """
    CREATE TABLE {s}.consumer_gaps (
        consumer       text        NOT NULL,
        stream         text        NOT NULL,
        state          text        NOT NULL,
        cause          text        NOT NULL,
        after          text,
        through        bigint,
        remainder      integer     NOT NULL DEFAULT 0,
        request        uuid        NOT NULL DEFAULT gen_random_uuid(),
        events         bigint,
        sample         uuid[]      NOT NULL DEFAULT '{}',
        retained_since timestamptz,
        opened_at      timestamptz NOT NULL DEFAULT now(),
        progress_at    timestamptz,
        CONSTRAINT consumer_gaps_pkey PRIMARY KEY (consumer, stream, state),
        CONSTRAINT consumer_gaps_state CHECK (state IN ('pending', 'skipped', 'expired')),
        CONSTRAINT consumer_gaps_cause CHECK (cause IN ('restored', 'unverified', 'late'))
    )
    """,
)
#: Gives the new tables the grants of consumer_retention, so that existing roles keep working.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT a.privilege_type, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || 'consumer_retention')::regclass
              AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'consumer_checkpoints, ' || prefix
                || 'consumer_positions, ' || prefix || 'consumer_gaps TO ' || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
#: Replace the comments of existing columns. COMMENT takes SHARE UPDATE EXCLUSIVE, which blocks no reader or writer.
COMMENTS = {
    "message_failures.event_id": "The event ID. NULL for a requeued entry that could not be decoded.",
    "message_failures.attempts": "Failures that count towards the attempt limit.",
    "message_failures.tries": "All failures. Determines the backoff delay.",
    "message_failures.starts": "Starts since the last known outcome. Grows if the event crashes its process.",
    "message_failures.lease": "The lease token of the worker that is retrying the event, valid until next_attempt_at.",
    "message_failures.past_gap": "Whether an operator allowed the event to skip missing versions.",
    "dead_letters.fields": "The raw entry, as alternating names and values.",
    "dead_letters.cut": "Whether fields is truncated, which prevents requeuing.",
}
