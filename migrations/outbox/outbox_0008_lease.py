"""Add the table that distinguishes the publishing database from its copies (see `outbox.relay.recovery.lease`)."""

from alembic import op

revision = "outbox_0008"
down_revision = "outbox_0007"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    # No initial row: it would conflict with the copied one in a logical replica.
    op.execute(f"""
    CREATE TABLE {schema}.outbox_lease (
        id         boolean NOT NULL DEFAULT true CONSTRAINT outbox_lease_pkey PRIMARY KEY
                           CONSTRAINT outbox_lease_one_row CHECK (id),
        instance   text    NOT NULL DEFAULT '',
        origin     text    NOT NULL DEFAULT '',
        timeline   integer NOT NULL DEFAULT 0,
        stamp      bigint  NOT NULL DEFAULT 0,
        refused_by text,
        refused_at bigint,
        permanent  boolean NOT NULL DEFAULT false
    )""")
    # COMMENT takes SHARE UPDATE EXCLUSIVE on the view only, which blocks no reader or writer.
    op.execute(f"COMMENT ON VIEW {schema}.outbox_events IS 'Outbox events with payloads as JSON, or NULL if not JSON.'")


def downgrade(schema: str) -> None:
    op.execute(f"DROP TABLE {schema}.outbox_lease")
