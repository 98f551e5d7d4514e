"""Remember the names of a consumer's schedules, and the periods in which a schedule has skipped its ticks.

The names tell a rollback from a renamed function. The periods let a schedule go on after the clock has been set back.
"""

from alembic import op

revision = "consumer_0026"
down_revision = "consumer_0025"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"ALTER TABLE {schema}.consumer_retention ADD COLUMN schedules jsonb NOT NULL DEFAULT '{{}}'")
    op.execute(f"ALTER TABLE {schema}.consumer_schedules ADD COLUMN skipped jsonb NOT NULL DEFAULT '[]'")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_retention DROP COLUMN schedules")
    op.execute(f"ALTER TABLE {schema}.consumer_schedules DROP COLUMN skipped")
