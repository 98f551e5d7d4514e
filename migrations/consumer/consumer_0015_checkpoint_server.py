"""Store the server on which a checkpoint was committed, which tells a copy apart while workers write nothing."""

from alembic import op

revision = "consumer_0015"
down_revision = "consumer_0014"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_checkpoints ADD COLUMN server text")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_checkpoints DROP COLUMN server")
