"""Store the duration of a conflict over the publisher lease, so that the time between two conflicts does not count."""

from alembic import op

revision = "outbox_0012"
down_revision = "outbox_0011"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.outbox_lease ADD COLUMN conflict_ms bigint NOT NULL DEFAULT 0")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.outbox_lease DROP COLUMN conflict_ms")
