"""Record each consumer's required ledger retention, and index the ledger by processing time."""

from alembic import op

revision = "consumer_0002"
down_revision = "consumer_0001"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    # outbox_since: recording time of the oldest event in the topic's outbox at any time since begun_at.
    # before_since: the same for the period of at least a day before begun_at. NULL: unknown.
    op.execute(f"""
    CREATE TABLE {schema}.consumer_retention (
        consumer          text        NOT NULL,
        topic             text        NOT NULL,
        retention_seconds bigint      NOT NULL,
        outbox_since      timestamptz,
        before_since      timestamptz,
        begun_at          timestamptz NOT NULL DEFAULT clock_timestamp(),
        seen_at           timestamptz NOT NULL DEFAULT clock_timestamp(),
        CONSTRAINT consumer_retention_pkey PRIMARY KEY (consumer, topic)
    )
    """)
    # A few bytes per megabyte of rows. Shows whether a partition of old IDs has recently processed rows
    # without reading it.
    op.execute(f"""
    CREATE INDEX processed_messages_time ON {schema}.processed_messages USING brin (processed_at)
    WITH (autosummarize = on)
    """)


def downgrade(schema: str) -> None:
    op.execute(f"DROP INDEX {schema}.processed_messages_time")
    op.execute(f"DROP TABLE {schema}.consumer_retention")
