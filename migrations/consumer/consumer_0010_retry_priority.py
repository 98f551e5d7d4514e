"""Store the priority of a waiting job, and index the scheduled retries by priority."""

from alembic import op

revision = "consumer_0010"
down_revision = "consumer_0009"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    for statement in STATEMENTS:
        op.execute(statement.replace("{s}", schema))


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.message_failures DROP COLUMN priority")


STATEMENTS = (
    # A constant default needs no table rewrite, and satisfies the constraint.
    """
    ALTER TABLE {s}.message_failures
        ADD COLUMN priority text NOT NULL DEFAULT 'normal',
        ADD CONSTRAINT message_failures_priority CHECK (priority IN ('high', 'normal', 'low')) NOT VALID
    """,
    # The collation separates this index from message_failures_due: a query matches only one of them. Otherwise stale
    # statistics could make a lease filter that index by priority, which reads every due row.
    """
    CREATE INDEX message_failures_lease ON {s}.message_failures
        (consumer COLLATE "C", ((starts > 0)::integer), priority, next_attempt_at, id)
    WHERE next_attempt_at IS NOT NULL
    """,
)
