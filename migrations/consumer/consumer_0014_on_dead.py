"""Record whether a consumer has an ``on_dead`` callback, for ``consumer give-up``."""

from alembic import op

revision = "consumer_0014"
down_revision = "consumer_0013"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_retention ADD COLUMN has_on_dead boolean")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_retention DROP COLUMN has_on_dead")
