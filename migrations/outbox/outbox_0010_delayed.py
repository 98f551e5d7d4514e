"""Add the table that keeps long-delayed jobs beyond the outbox's retention (see `outbox.relay.delayed_jobs`)."""

from alembic import op

revision = "outbox_0010"
down_revision = "outbox_0009"
branch_labels = None
depends_on = None

COLUMNS = 'event_id, topic, type, key, version, data, content_type, "time", source, headers'


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.outbox_delayed (
        event_id     uuid        NOT NULL,
        topic        text        NOT NULL,
        type         text        NOT NULL,
        key          text,
        version      bigint,
        data         bytea       NOT NULL,
        content_type text,
        "time"       timestamptz,
        source       text,
        headers      jsonb,
        created_at   timestamptz NOT NULL,
        due_at       timestamptz NOT NULL,
        CONSTRAINT outbox_delayed_pkey PRIMARY KEY (topic, event_id)
    )""")
    op.execute(f"CREATE INDEX outbox_delayed_due ON {schema}.outbox_delayed (topic, due_at)")


def downgrade(schema: str) -> None:
    # These may be the only durable copies of the jobs.
    op.execute(f"LOCK TABLE {schema}.outbox_delayed IN ACCESS EXCLUSIVE MODE")
    jobs = f"SELECT {COLUMNS} FROM {schema}.outbox_delayed ORDER BY due_at"  # noqa: S608 - quoted
    op.execute(f"INSERT INTO {schema}.outbox ({COLUMNS}) {jobs}")
    op.execute(f"DROP TABLE {schema}.outbox_delayed")
