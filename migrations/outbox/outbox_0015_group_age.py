"""Store when each group was declared, which shows that nothing was retained for it while it was dropped."""

from alembic import op

revision = "outbox_0015"
down_revision = "outbox_0014"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted. The default is set separately, so that existing groups keep NULL."""
    op.execute(f"ALTER TABLE {schema}.outbox_group ADD COLUMN declared_at timestamptz")
    op.execute(f"ALTER TABLE {schema}.outbox_group ALTER COLUMN declared_at SET DEFAULT clock_timestamp()")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.outbox_group DROP COLUMN declared_at")
