"""Add the failure history, indexes on failures by key, and columns for ``consumer give-up`` and ``consumer pause``."""

from alembic import op

revision = "consumer_0013"
down_revision = "consumer_0012"
branch_labels = None
depends_on = None


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    op.execute(f"""
    CREATE TABLE {schema}.failure_history (
        id          bigint      GENERATED ALWAYS AS IDENTITY,
        consumer    text        NOT NULL,
        event_id    uuid,
        topic       text        NOT NULL,
        key         text,
        reason      text        NOT NULL,
        attempts    integer     NOT NULL,
        error_class text,
        error       text,
        failed_at   timestamptz NOT NULL,
        action      text        NOT NULL,
        acted_at    timestamptz NOT NULL DEFAULT now(),
        CONSTRAINT failure_history_pkey PRIMARY KEY (acted_at, id)
    )
    """)
    op.execute(f"CREATE INDEX failure_history_event ON {schema}.failure_history (event_id)")
    op.execute(f"CREATE INDEX failure_history_time ON {schema}.failure_history (consumer, failed_at)")
    # For the search by key. The hash accepts keys of any length, and no query of a worker can match these indexes.
    for table, predicate in KEY_INDEXES:
        op.execute(f"CREATE INDEX {table}_key ON {schema}.{table} (hashtextextended(key, 0)) {predicate}")
    op.execute(COPY_GRANTS.replace("{quoted}", schema.replace("'", "''")))
    # Last, because these locks also block reads, and are held until the commit.
    op.execute(f"ALTER TABLE {schema}.consumer_retention ADD COLUMN has_on_dead boolean")
    op.execute(f"ALTER TABLE {schema}.consumer_pauses ADD COLUMN paused_by text, ADD COLUMN reason text")


def downgrade(schema: str) -> None:
    op.execute(f"ALTER TABLE {schema}.consumer_pauses DROP COLUMN paused_by, DROP COLUMN reason")
    op.execute(f"ALTER TABLE {schema}.consumer_retention DROP COLUMN has_on_dead")
    op.execute(f"DROP INDEX {schema}.message_failures_key, {schema}.dead_letters_key")
    op.execute(f"DROP TABLE {schema}.failure_history")


#: In the order in which workers lock the tables. Events parked behind their key are many, and are left out. The first
#: condition keeps queries for other reasons from using that partial index.
KEY_INDEXES = (
    ("message_failures", "WHERE hashtextextended(key, 0) IS NOT NULL AND reason <> 'key_blocked'"),
    ("dead_letters", ""),
    ("failure_history", ""),
)

#: Keeps existing roles working: those that read dead letters, those that remove them, and those that purge old rows.
COPY_GRANTS = """
    DO $copy_grants$
    DECLARE
        prefix text := '{quoted}.';
        granted record;
    BEGIN
        FOR granted IN
            SELECT needed, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
            FROM (VALUES ('dead_letters', 'SELECT', 'SELECT'),
                         ('dead_letters', 'DELETE', 'INSERT'),
                         ('entity_versions', 'DELETE', 'SELECT, UPDATE, DELETE')) AS rules (source, existing, needed),
                 pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
            WHERE c.oid = (prefix || source)::regclass AND a.privilege_type = existing
        LOOP
            EXECUTE 'GRANT ' || granted.needed || ' ON ' || prefix || 'failure_history TO ' || granted.grantee;
        END LOOP;
    END $copy_grants$
"""
