"""Add the columns that detect a move to another PostgreSQL cluster (see `outbox.store.moves`).

No table is rewritten, and existing grants cover the new columns.
"""

from alembic import op

revision = "outbox_0007"
down_revision = "outbox_0006"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    # No default and no backfill: either would mark batches copied from an older schema as sealed in this cluster.
    op.execute(f"ALTER TABLE {schema}.outbox_batch ADD COLUMN sealed_by xid8")
    op.execute(f"ALTER TABLE {schema}.outbox_epoch ADD COLUMN adopted boolean NOT NULL DEFAULT false")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.outbox_batch DROP COLUMN sealed_by")
    op.execute(f"ALTER TABLE {schema}.outbox_epoch DROP COLUMN adopted")
