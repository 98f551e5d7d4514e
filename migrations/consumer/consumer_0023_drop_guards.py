"""Make a migration fail if it drops the tables one by one, as Alembic's autogenerate does without `include_object`.

A constraint that names a table depends on it, and PostgreSQL's error shows the constraint's name, which is the hint.
Unlike a view or a function, a constraint is dropped with its own table, so dropping all tables at once still works.

Each constraint names only the tables that sort before its own. ``pg_restore --clean`` drops them in the opposite order,
so it can restore a dump that does not know these constraints. Alembic's order is arbitrary, hence several guards.
"""

from alembic import op

revision = "consumer_0023"
down_revision = "consumer_0022"
branch_labels = None
depends_on = None

CONSTRAINT = "keep_this_table_pass_include_object_to_alembic"
#: PostgreSQL prepares a CHECK constraint for each statement, so these are tables that are not written for each event.
GUARDS = ("dead_letters", "failure_history", "message_failures")
TABLES = (
    "consumer_checkpoints",
    "consumer_copies",
    "consumer_gaps",
    "consumer_key_backlog",
    "consumer_lanes",
    "consumer_outboxes",
    "consumer_pauses",
    "consumer_positions",
    "consumer_retention",
    "consumer_schedules",
    "consumer_schema_version",
    "consumer_unique_calls",
    "consumer_workers",
    "dead_letters",
    "entity_versions",
    "failure_history",
)


def upgrade(schema: str) -> None:
    """`schema` is already quoted. NOT VALID avoids a scan, and makes a dump add the constraint after all tables."""
    # The next revisions alter this table. A worker that holds it may need message_failures, so it is locked first.
    op.execute(f"LOCK TABLE {schema}.entity_versions")
    for guard in GUARDS:
        names = ", ".join(f"'{schema}.{table}'::regclass" for table in TABLES if table < guard)
        op.execute(
            f"ALTER TABLE {schema}.{guard} ADD CONSTRAINT {CONSTRAINT} CHECK (ARRAY[{names}] IS NOT NULL) NOT VALID"
        )


def downgrade(schema: str) -> None:
    for guard in GUARDS:
        op.execute(f"ALTER TABLE {schema}.{guard} DROP CONSTRAINT IF EXISTS {CONSTRAINT}")
