"""Store the queue of each schedule, so that an operator can add a run without the consumer's code."""

from alembic import op

revision = "consumer_0017"
down_revision = "consumer_0016"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_schedules ADD COLUMN topic text")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_schedules DROP COLUMN topic")
