"""Store which event set each version, so that a reused version can be told from a late or replayed event."""

from alembic import op

revision = "consumer_0018"
down_revision = "consumer_0017"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    ALTER TABLE {schema}.entity_versions
        ADD COLUMN event_id      uuid,
        ADD COLUMN event_version bigint,
        ADD COLUMN recorded_at   timestamptz,
        ADD COLUMN stream_id     text,
        ADD COLUMN first_version bigint,
        ADD COLUMN skipped       int8multirange,
        ADD COLUMN reused_at     timestamptz
    """)
    op.execute(f"""
    CREATE INDEX entity_versions_reused ON {schema}.entity_versions (consumer, reused_at) WHERE reused_at IS NOT NULL
    """)


def downgrade(schema: str) -> None:
    op.execute(f"""
    ALTER TABLE {schema}.entity_versions
        DROP COLUMN event_id,
        DROP COLUMN event_version,
        DROP COLUMN recorded_at,
        DROP COLUMN stream_id,
        DROP COLUMN first_version,
        DROP COLUMN skipped,
        DROP COLUMN reused_at
    """)
