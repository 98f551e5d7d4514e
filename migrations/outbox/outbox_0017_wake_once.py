"""Make `outbox_wake` notify once per transaction.

The EXCEPTION block is a subtransaction, and PostgreSQL keeps 8 kB until the commit for each one that notifies.
"""

from alembic import op

revision = "outbox_0017"
down_revision = "outbox_0016"
branch_labels = None
depends_on = None

#: A local setting records the notification, because a rollback to a savepoint undoes both.
#:
#: The notification is a hint, so it must never fail a producer. A full notification queue would fail the commit, and a
#: site may have revoked EXECUTE on these functions. Names are qualified because SET search_path slows every call.
FUNCTION = """
    CREATE OR REPLACE FUNCTION {s}.outbox_wake() RETURNS trigger LANGUAGE plpgsql AS $$
    DECLARE
        channel text;
    BEGIN
        IF pg_catalog.pg_try_advisory_xact_lock_shared(pg_catalog.hashtextextended(TG_TABLE_SCHEMA, 14)) THEN
            RETURN NULL;
        END IF;
        channel := 'outbox_wake_' || pg_catalog.to_hex(pg_catalog.hashtextextended(TG_TABLE_SCHEMA, 14));
        IF pg_catalog.current_setting('outbox.' || channel, true) = 'notified' THEN
            RETURN NULL;
        END IF;
        IF pg_catalog.pg_notification_queue_usage() < 0.001 THEN
            PERFORM pg_catalog.pg_notify(channel, ''), pg_catalog.set_config('outbox.' || channel, 'notified', true);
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


def downgrade(schema: str) -> None:
    """Keep the function, which earlier revisions can use."""
