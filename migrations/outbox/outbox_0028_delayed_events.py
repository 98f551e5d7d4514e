"""Let producers record delayed events in outbox_delayed (see `outbox.relay.delayed_events`).

Every role that may insert into the outbox may now insert into that table too, so that producers need no further step.
A relay of 0.8.0 releases only the rows of queues, so it leaves these rows waiting.
"""

from alembic import op

revision = "outbox_0028"
down_revision = "outbox_0027"
branch_labels = None
depends_on = None

#: The generated writer role has INSERT on columns, and other roles have it on the table.
GRANT_TO_PRODUCERS = """
    DO $grant_to_producers$
    DECLARE
        producer text;
    BEGIN
        FOR producer IN
            SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM (
                SELECT coalesce(relacl, pg_catalog.acldefault('r', relowner)) FROM pg_catalog.pg_class
                WHERE oid = '{s}.outbox'::regclass
                UNION ALL
                SELECT attacl FROM pg_catalog.pg_attribute WHERE attrelid = '{s}.outbox'::regclass AND attname = 'data'
            ) AS lists (acl), pg_catalog.aclexplode(acl)
            WHERE privilege_type = 'INSERT' AND grantee <> (
                SELECT relowner FROM pg_catalog.pg_class WHERE oid = '{s}.outbox_delayed'::regclass)
        LOOP
            EXECUTE 'GRANT INSERT ON {s}.outbox_delayed TO ' || producer;
        END LOOP;
    END
    $grant_to_producers$
"""


def upgrade(schema: str) -> None:
    """`schema` is already quoted. No statement locks the outbox or reads a row."""
    op.execute(f"ALTER TABLE {schema}.outbox_delayed ALTER created_at SET DEFAULT clock_timestamp()")
    op.execute(
        f"CREATE TRIGGER outbox_rules BEFORE INSERT ON {schema}.outbox_delayed "
        f"FOR EACH ROW EXECUTE FUNCTION {schema}.outbox_rules()"
    )
    op.execute(GRANT_TO_PRODUCERS.format(s=schema))


def downgrade(schema: str) -> None:
    """The privileges stay, and delayed events go on waiting."""
    op.execute(f"DROP TRIGGER outbox_rules ON {schema}.outbox_delayed")
    op.execute(f"ALTER TABLE {schema}.outbox_delayed ALTER created_at DROP DEFAULT")
