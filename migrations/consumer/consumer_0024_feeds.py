"""Store which outbox feeds each topic, so that a worker with another environment's Redis applies nothing.

Also store the version of a reuse, so that the status can tell outdated state from a version that was sent again.
"""

from alembic import op

revision = "consumer_0024"
down_revision = "consumer_0023"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(
        f"ALTER TABLE {schema}.consumer_outboxes ADD COLUMN identities text[], ADD COLUMN refused_at timestamptz"
    )
    op.execute(f"ALTER TABLE {schema}.entity_versions ADD COLUMN reused_version bigint")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.entity_versions DROP COLUMN reused_version")
    op.execute(f"ALTER TABLE {schema}.consumer_outboxes DROP COLUMN identities, DROP COLUMN refused_at")
