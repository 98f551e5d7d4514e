"""Store each consumer's handlers and the origin of a clone, so that a release from before a split can be refused."""

from alembic import op

revision = "consumer_0028"
down_revision = "consumer_0027"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    ALTER TABLE {schema}.consumer_retention
        ADD COLUMN handlers text, ADD COLUMN cloned_from text, ADD COLUMN cloned_at timestamptz,
        ADD COLUMN cloned_handlers text
    """)


def downgrade(schema: str) -> None:
    op.execute(f"""
    ALTER TABLE {schema}.consumer_retention
        DROP COLUMN handlers, DROP COLUMN cloned_from, DROP COLUMN cloned_at, DROP COLUMN cloned_handlers
    """)
