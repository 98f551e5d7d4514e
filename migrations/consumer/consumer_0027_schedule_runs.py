"""Index the waiting runs of each schedule, so that they can take turns.

Also store when a run first started, and when its due time was set, which reveals a clock that has since been set back.
"""

from alembic import op

revision = "consumer_0027"
down_revision = "consumer_0026"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.message_failures ADD COLUMN started_at timestamptz")
    op.execute(f"ALTER TABLE {schema}.message_failures ADD COLUMN due_set_at timestamptz")
    # Adding the column with a volatile default would rewrite the table.
    op.execute(f"ALTER TABLE {schema}.message_failures ALTER COLUMN due_set_at SET DEFAULT clock_timestamp()")
    op.execute(f"""
    CREATE INDEX message_failures_runs ON {schema}.message_failures
        (consumer COLLATE "C", type, (lease IS NULL), event_id)
    WHERE stream_id = event_id::text AND cardinality(fields) = 8 AND substr(uuid_send(event_id), 10)
        = substr(sha256(consumer::bytea || ' '::bytea || fields[6] || ' '::bytea || fields[8]), 4, 7)
    """)


def downgrade(schema: str) -> None:
    op.execute(f"DROP INDEX {schema}.message_failures_runs")
    op.execute(f"ALTER TABLE {schema}.message_failures DROP COLUMN started_at, DROP COLUMN due_set_at")
