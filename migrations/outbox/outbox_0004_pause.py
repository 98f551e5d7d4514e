"""Record paused streams and the reason, for `outbox status`."""

from alembic import op

revision = "outbox_0004"
down_revision = "outbox_0003"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    # One row per paused stream. Relays also read it, so the state is shared and survives restarts.
    op.execute(f"""
    CREATE TABLE {schema}.outbox_pause (
        stream text        NOT NULL CONSTRAINT outbox_pause_pkey PRIMARY KEY,
        reason text        NOT NULL CONSTRAINT outbox_pause_reason CHECK (reason IN ('memory', 'length')),
        since  timestamptz NOT NULL DEFAULT clock_timestamp()
    )
    """)


def downgrade(schema: str) -> None:
    op.execute(f"DROP TABLE {schema}.outbox_pause")
