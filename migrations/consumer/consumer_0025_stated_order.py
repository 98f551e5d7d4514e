"""Let an event wait without a deadline until its handler states an order.

Also store a digest of each key's state, by which `Order.LATEST` tells a change from a state that was sent again.
"""

from alembic import op

revision = "consumer_0025"
down_revision = "consumer_0024"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted. The tables are locked in the order that a first delivery uses."""
    op.execute(f"ALTER TABLE {schema}.entity_versions ADD COLUMN state_digest bigint")
    _allow_reasons(schema, "'key_blocked', 'no_order'")


def downgrade(schema: str) -> None:
    """Parked events become ordinary retries, so that they are not lost."""
    op.execute(f"""
    UPDATE {schema}.message_failures SET reason = 'failed', next_attempt_at = coalesce(next_attempt_at, now())
    WHERE reason = 'no_order'
    """)  # noqa: S608 - the schema is quoted
    _allow_reasons(schema, "'key_blocked'")
    op.execute(f"ALTER TABLE {schema}.entity_versions DROP COLUMN state_digest")


def _allow_reasons(schema: str, without_due_time: str) -> None:
    """Existing rows satisfy the constraints, so they are not scanned."""
    without_deadline = f"'failed', {without_due_time}, 'scheduled'"
    op.execute(f"""
    ALTER TABLE {schema}.message_failures
        DROP CONSTRAINT message_failures_reason,
        DROP CONSTRAINT message_failures_wait,
        DROP CONSTRAINT message_failures_scheduled,
        ADD CONSTRAINT message_failures_reason CHECK (reason IN ('no_handler', 'gap', {without_deadline})) NOT VALID,
        ADD CONSTRAINT message_failures_wait CHECK ((reason IN ({without_deadline})) = (give_up_at IS NULL)) NOT VALID,
        ADD CONSTRAINT message_failures_scheduled
            CHECK (next_attempt_at IS NOT NULL OR reason IN ({without_due_time})) NOT VALID
    """)
