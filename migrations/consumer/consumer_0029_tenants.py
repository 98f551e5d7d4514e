"""Store the tenant of each `first_time` key and version, so that one tenant's work is not skipped for another's."""

from alembic import op

revision = "consumer_0029"
down_revision = "consumer_0028"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted. The tables are locked in the order that workers use, and neither is rewritten."""
    op.execute(f"ALTER TABLE {schema}.processed_messages ADD COLUMN tenant_digest bigint")
    op.execute(f"ALTER TABLE {schema}.entity_versions ADD COLUMN tenant_digest bigint, ADD COLUMN tenant_event_id uuid")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.processed_messages DROP COLUMN tenant_digest")
    op.execute(f"ALTER TABLE {schema}.entity_versions DROP COLUMN tenant_digest, DROP COLUMN tenant_event_id")
