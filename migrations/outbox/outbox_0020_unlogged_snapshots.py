"""Keep snapshots out of the WAL, and thus out of archives, standbys and subscriptions.

A copy whose snapshot vanishes requests another. Both directions therefore empty the table, instead of rewriting its
pages under a lock for which relays wait. No producer uses the table.
"""

from alembic import op

revision = "outbox_0020"
down_revision = "outbox_0019"
branch_labels = None
depends_on = None

#: A publication cannot list an unlogged table. It belongs to the DBA, so the table then stays logged, which also works.
#:
#: A publication of all tables or of a schema just omits the table. Its subscribers still receive the TRUNCATE, and so
#: keep no pages. An empty table is not truncated, because that would stop a subscriber that never needed to create it.
SET_UNLOGGED = """
    DO $set_unlogged$
    DECLARE
        removals text := (
            SELECT string_agg(
                format('ALTER PUBLICATION %I DROP TABLE {s}.outbox_snapshots;', pubname), ' ' ORDER BY pubname)
            FROM pg_catalog.pg_publication p JOIN pg_catalog.pg_publication_rel ON prpubid = p.oid
            WHERE prrelid = '{s}.outbox_snapshots'::regclass);
    BEGIN
        IF removals IS NOT NULL THEN
            RAISE WARNING 'outbox_snapshots stays logged, because a publication lists it. No subscriber needs it. '
                'To keep snapshots out of the WAL, run: % ALTER TABLE {s}.outbox_snapshots SET UNLOGGED;', removals;
            RETURN;
        END IF;
        LOCK TABLE {s}.outbox_snapshots;
        IF EXISTS (SELECT FROM {s}.outbox_snapshots) THEN
            TRUNCATE {s}.outbox_snapshots;
        END IF;
        ALTER TABLE {s}.outbox_snapshots SET UNLOGGED;
    END
    $set_unlogged$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(SET_UNLOGGED.replace("{s}", schema))


def downgrade(schema: str) -> None:
    op.execute(f"TRUNCATE {schema}.outbox_snapshots")
    op.execute(f"ALTER TABLE {schema}.outbox_snapshots SET LOGGED")
