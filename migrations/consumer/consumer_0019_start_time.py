"""Store where a consumer with ``start="latest"`` begins in each topic."""

from alembic import op

revision = "consumer_0019"
down_revision = "consumer_0018"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_retention ADD COLUMN start_time timestamptz")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_retention DROP COLUMN start_time")
