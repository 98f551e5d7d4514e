"""Add the table that stores the outbox's name (see `outbox.relay.registration`)."""

from alembic import op

revision = "outbox_0013"
down_revision = "outbox_0012"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.outbox_name (
        id             boolean NOT NULL DEFAULT true CONSTRAINT outbox_name_pkey PRIMARY KEY
                               CONSTRAINT outbox_name_one_row CHECK (id),
        name           text    NOT NULL CONSTRAINT outbox_name_valid
                               CHECK (name ~ '^[A-Za-z0-9][A-Za-z0-9._-]{{0,62}}$'),
        unnamed_topics text[]  NOT NULL DEFAULT '{{}}',
        identity       text    NOT NULL
    )""")
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))


def downgrade(schema: str) -> None:
    op.execute(f"DROP TABLE {schema}.outbox_name")


#: Gives the new table the grants of outbox_epoch, so that existing roles keep working.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT a.privilege_type, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || 'outbox_epoch')::regclass AND a.privilege_type IN ('SELECT', 'INSERT')
        LOOP
            EXECUTE 'GRANT ' || granted.privilege_type || ' ON ' || prefix || 'outbox_name TO ' || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
