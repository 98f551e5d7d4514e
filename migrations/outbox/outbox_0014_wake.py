"""Add the trigger that wakes a sleeping relay at commit (see `outbox.store.wakeups`)."""

from alembic import op

revision = "outbox_0014"
down_revision = "outbox_0013"
branch_labels = None
depends_on = None

#: The notification is a hint, so it must never fail a producer. A full notification queue would fail the commit, and a
#: site may have revoked EXECUTE on these functions. Names are qualified because SET search_path slows every call.
FUNCTION = """
    CREATE FUNCTION {s}.outbox_wake() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        IF NOT pg_catalog.pg_try_advisory_xact_lock_shared(pg_catalog.hashtextextended(TG_TABLE_SCHEMA, 14)) THEN
            IF pg_catalog.pg_notification_queue_usage() < 0.001 THEN
                PERFORM pg_catalog.pg_notify(
                    'outbox_wake_' || pg_catalog.to_hex(pg_catalog.hashtextextended(TG_TABLE_SCHEMA, 14)), '');
            END IF;
        END IF;
        RETURN NULL;
    EXCEPTION WHEN insufficient_privilege THEN
        RETURN NULL;
    END
    $$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(FUNCTION.replace("{s}", schema))
    op.execute(
        f"CREATE TRIGGER outbox_wake AFTER INSERT ON {schema}.outbox "
        f"FOR EACH STATEMENT EXECUTE FUNCTION {schema}.outbox_wake()"
    )


def downgrade(schema: str) -> None:
    op.execute(f"DROP TRIGGER outbox_wake ON {schema}.outbox")
    op.execute(f"DROP FUNCTION {schema}.outbox_wake")
