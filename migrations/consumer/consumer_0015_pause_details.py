"""Add the columns for who paused a consumer, and why."""

from alembic import op

revision = "consumer_0015"
down_revision = "consumer_0014"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_pauses ADD COLUMN paused_by text, ADD COLUMN reason text")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_pauses DROP COLUMN paused_by, DROP COLUMN reason")
