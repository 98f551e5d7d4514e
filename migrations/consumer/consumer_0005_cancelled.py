"""Add the ledger outcome for cancelled jobs, which never run."""

from alembic import op

revision = "consumer_0005"
down_revision = "consumer_0004"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    for statement in STATEMENTS:
        op.execute(statement.replace("{s}", schema))


def downgrade(schema: str) -> None:
    for statement in BACK:
        op.execute(statement.replace("{s}", schema))


STATEMENTS = (
    # NOT VALID avoids a scan under lock. Existing rows satisfy the previous, stricter constraint.
    """
    ALTER TABLE {s}.processed_messages
        DROP CONSTRAINT processed_messages_outcome,
        ADD CONSTRAINT processed_messages_outcome
            CHECK (outcome IN ('applied', 'stale', 'dead', 'waiting', 'cancelled')) NOT VALID
    """,
)
BACK = (
    # Like stale events, cancelled jobs must not run.
    "UPDATE {s}.processed_messages SET outcome = 'stale' WHERE outcome = 'cancelled'",
    """
    ALTER TABLE {s}.processed_messages
        DROP CONSTRAINT processed_messages_outcome,
        ADD CONSTRAINT processed_messages_outcome CHECK (outcome IN ('applied', 'stale', 'dead', 'waiting')) NOT VALID
    """,
)
