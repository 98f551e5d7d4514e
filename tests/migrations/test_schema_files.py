"""Each side's ``schema.sql`` equals what its migrations build."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from typing import Any

import psycopg
import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.pool import NullPool

from outbox.postgres import connections
from outbox.postgres.schema import Branch, head
from outbox.postgres.schema_files import read_script
from tests.migrations.definitions import Definitions, diff, read_definitions

#: A function's statement in a schema file, from its name onwards, and that name.
FUNCTION = re.compile(r"^CREATE FUNCTION ((\w+)\(.*?^\$\$);$", re.MULTILINE | re.DOTALL)

MIGRATION = '''"""Replace {names}."""

from alembic import op

revision = "{revision}"
down_revision = "{previous}"
branch_labels = None
depends_on = None

FUNCTIONS = (
{functions})


def upgrade(schema: str) -> None:
    """`schema` is already quoted."""
    for function in FUNCTIONS:
        op.execute(function.replace("{{s}}", schema))


def downgrade(schema: str) -> None:
    """Keep the functions, which earlier revisions can use."""
'''


@pytest.fixture
def shared_tables() -> str:
    return ""


def migrated_definitions(database: psycopg.Connection[Any], branch: Branch) -> Definitions:
    """Describe one side of the test database, which has both."""
    definitions = read_definitions(database, "public")
    is_outbox = branch == "outbox"
    return {name: lines for name, lines in definitions.items() if name.startswith(("outbox", "_outbox")) == is_outbox}


def declared_definitions(database: psycopg.Connection[Any], script: str) -> Definitions:
    """Describe what a script builds in an empty schema. A rollback is cheaper than a second database."""
    with database.transaction(force_rollback=True):
        database.execute("ALTER SCHEMA public RENAME TO migrated; CREATE SCHEMA public")
        database.execute(script.encode())
        return read_definitions(database, "public")


def draft_migration(branch: Branch, script: str, migrated: Definitions, declared: Definitions) -> str | None:
    """Return the next migration, with a copy of each new or changed function, or None if there is no such function."""
    changed = {name: text for text, name in FUNCTION.findall(script) if migrated.get(name) != declared[name]}
    if not changed:
        return None
    functions = ""
    for text in changed.values():
        text = text.replace('"public"', "{s}")
        text = re.sub(r"(?<![:\w]):(?=\w)", r"\\:", text)  # SQLAlchemy would take it for a parameter
        functions += f'    r"""\nCREATE OR REPLACE FUNCTION {{s}}.{text}\n""",\n'
    previous = head(branch)
    revision = f"{branch}_{int(previous[-4:]) + 1:04}"
    return MIGRATION.format(names=", ".join(changed), revision=revision, previous=previous, functions=functions)


@pytest.mark.long
@pytest.mark.parametrize("branch", ["outbox", "consumer"])
def test_schema_file_equals_the_migrations(database: psycopg.Connection[Any], branch: Branch, tmp_path: Path) -> None:
    script = read_script(branch)
    migrated = migrated_definitions(database, branch)
    declared = declared_definitions(database, script)
    if migrated == declared:
        return
    message = f"migrations/{branch}/schema.sql differs from the migrations:\n{diff(migrated, declared)}"
    if draft := draft_migration(branch, script, migrated, declared):
        path = tmp_path / "migration.py"
        path.write_text(draft)
        message += f"\n\nA draft of the migration for these functions is in {path}"
    pytest.fail(message, pytrace=False)


#: Changes to the outbox's schema, each with a part of the diff that must show it.
CHANGES = {
    "ALTER TABLE outbox_batch ALTER epoch TYPE bigint": "+column epoch bigint",
    "ALTER TABLE outbox_batch ALTER done DROP NOT NULL": "-column done boolean NOT NULL",
    "ALTER TABLE outbox_group ALTER acked SET DEFAULT 7": "+column acked bigint NOT NULL DEFAULT 7",
    "ALTER TABLE outbox_delayed ALTER data SET STORAGE EXTERNAL": "+column data bytea NOT NULL storage e",
    "ALTER TABLE outbox_lease SET (fillfactor = 50)": "+options {fillfactor=50}",
    "ALTER TABLE outbox DETACH PARTITION outbox_default": "-partition bound DEFAULT",
    "ALTER TABLE outbox_stream DROP CONSTRAINT outbox_stream_lanes": "-constraint outbox_stream_lanes",
    "DROP INDEX outbox_delayed_due": "-CREATE INDEX outbox_delayed_due",
    "ALTER SEQUENCE outbox_version CACHE 20": "cache 20",
    "DROP TRIGGER outbox_wake ON outbox": "-CREATE TRIGGER outbox_wake",
    "ALTER FUNCTION outbox_json SECURITY DEFINER": "+STABLE SECURITY DEFINER",
    "REVOKE EXECUTE ON FUNCTION _outbox_new_id FROM PUBLIC": "-privileges {=X/",
    "GRANT SELECT ON outbox_pause TO PUBLIC": ",=r/",
    "COMMENT ON VIEW outbox_events IS 'other'": "+comment other",
    "DELETE FROM outbox_epoch": '-row {"epoch": 1',
    "CREATE TYPE outbox_state AS ENUM ()": "+++ outbox_state",
}


@pytest.mark.long
def test_each_kind_of_difference_is_shown(database: psycopg.Connection[Any]) -> None:
    script = read_script("outbox")
    original = declared_definitions(database, script)
    changed = declared_definitions(database, script + ";".join(CHANGES))
    shown = diff(original, changed)
    assert [change for change, expected in CHANGES.items() if expected not in shown] == []


@pytest.mark.long
def test_drafted_migration_installs_a_changed_function(
    database: psycopg.Connection[Any], database_url: str, tmp_path: Path
) -> None:
    """The body has the characters that Python, SQLAlchemy and the driver treat specially."""
    body = r"""BEGIN RETURN (SELECT '\n 5% :name {x}'::text FROM "public".outbox); END"""
    script = read_script("outbox") + f"CREATE FUNCTION outbox_new() RETURNS text LANGUAGE plpgsql AS $$\n{body}\n$$;"
    script = script.replace("< 0.001", "< 0.002")
    before = declared_definitions(database, read_script("outbox"))
    declared = declared_definitions(database, script)
    assert declared["outbox_wake"] != before["outbox_wake"]
    path = tmp_path / "migration.py"
    path.write_text(draft_migration("outbox", script, before, declared) or "")
    migration = runpy.run_path(str(path))
    assert len(migration["FUNCTIONS"]) == 2

    engine = connections.engine(database_url, "test", poolclass=NullPool)
    with engine.connect() as connection, Operations.context(MigrationContext.configure(connection)):
        migration["upgrade"]('"public"')
        driver: Any = connection.connection.driver_connection
        migrated = read_definitions(driver, "public")
    assert migrated["outbox_wake"] == declared["outbox_wake"]
    assert migrated["outbox_new"] == declared["outbox_new"]
