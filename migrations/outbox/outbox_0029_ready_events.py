"""Index delayed events by the time at which they can be released (see `outbox.relay.ready_events`).

The relay can then skip the rows that it has deleted, which remain while an older snapshot is open.
"""

from alembic import op

revision = "outbox_0029"
down_revision = "outbox_0028"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted. The build blocks writes to the table, so an operator may have done it in advance."""
    op.execute(
        f"CREATE INDEX IF NOT EXISTS outbox_delayed_ready ON {schema}.outbox_delayed (greatest(due_at, created_at)) "
        "WHERE NOT starts_with(topic, 'queue/')"
    )
    # A failed CREATE INDEX CONCURRENTLY leaves an index that no query uses.
    op.execute(f"""
    DO $rebuild$
    BEGIN
        IF NOT (SELECT indisvalid FROM pg_index WHERE indexrelid = '{schema}.outbox_delayed_ready'::regclass) THEN
            REINDEX INDEX {schema}.outbox_delayed_ready;
        END IF;
    END $rebuild$
    """)  # noqa: S608 - the schema is already quoted


def downgrade(schema: str) -> None:
    op.execute(f"DROP INDEX {schema}.outbox_delayed_ready")
