"""Store the evidence for lost commits, and the positions that keep skipped and dismissed events out of later gaps."""

from alembic import op

revision = "consumer_0011"
down_revision = "consumer_0010"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_positions ADD COLUMN start text, ADD COLUMN acknowledged text")
    op.execute(f"ALTER TABLE {schema}.consumer_gaps ADD COLUMN newest_batch bigint")
    op.execute(f"ALTER TABLE {schema}.consumer_checkpoints ADD COLUMN newest_batches jsonb NOT NULL DEFAULT '{{}}'")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_positions DROP COLUMN start, DROP COLUMN acknowledged")
    op.execute(f"ALTER TABLE {schema}.consumer_gaps DROP COLUMN newest_batch")
    op.execute(f"ALTER TABLE {schema}.consumer_checkpoints DROP COLUMN newest_batches")
