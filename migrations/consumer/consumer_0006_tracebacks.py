"""Store the causes and traceback of a handler's exception with retries and dead letters."""

from alembic import op

revision = "consumer_0006"
down_revision = "consumer_0005"
branch_labels = None
depends_on = None

TABLES = ("message_failures", "dead_letters")  # the order in which workers lock them


def upgrade(schema: str) -> None:
    """`schema` is already quoted. Nullable columns without defaults need no table rewrite."""
    for table in TABLES:
        op.execute(f"ALTER TABLE {schema}.{table} ADD COLUMN causes text[], ADD COLUMN traceback text")


def downgrade(schema: str) -> None:
    for table in TABLES:
        op.execute(f"ALTER TABLE {schema}.{table} DROP COLUMN causes, DROP COLUMN traceback")
