"""Close the consumer's objects to PUBLIC and to the roles without a login that default privileges name.

The runner does that at the end of every transaction that applies a revision; see `outbox.postgres.closing`. This
revision makes it happen at existing sites, and keeps this version's processes from starting until it has.
"""

revision = "consumer_0022"
down_revision = "consumer_0021"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """No definition changes."""


def downgrade(schema: str) -> None:
    """The revoked privileges are not granted again."""
