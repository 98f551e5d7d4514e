"""Record which consumer groups have a pending gap, so that retention waits for their backfill."""

from alembic import op

revision = "outbox_0011"
down_revision = "outbox_0010"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.outbox_group ADD COLUMN backfill_since timestamptz")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.outbox_group DROP COLUMN backfill_since")
