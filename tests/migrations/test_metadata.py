"""The SQLAlchemy metadata that is read from the schema files."""

import pytest
from sqlalchemy.pool import NullPool

import consumer.tables
import outbox.tables
from outbox.postgres import connections, schema_files
from tests.migrations.definitions import read_definitions
from tests.migrations.test_schema_files import migrated_definitions

METADATA = {"outbox": outbox.tables.metadata, "consumer": consumer.tables.metadata}


@pytest.fixture
def shared_tables():
    return ""


def read(monkeypatch, script):
    monkeypatch.setattr(schema_files, "read_script", lambda branch: script)
    return schema_files.read_metadata("outbox", "public")


def described_tables(definitions):
    """Omit what the metadata leaves out."""
    starts = ("persistence ", "partition by ", "column ", "constraint ", "CREATE INDEX ", "CREATE UNIQUE INDEX ")
    return {
        name: [line.replace(" storage e", "") for line in lines if line.startswith(starts) and "CHECK" not in line]
        for name, lines in definitions.items()
        if lines[0] in ("kind r", "kind p") and not any(line.startswith("partition bound ") for line in lines)
    }


@pytest.mark.long
@pytest.mark.parametrize("branch", METADATA)
def test_metadata_has_the_columns_keys_and_indexes_of_the_migrations(database_url, branch):
    metadata = METADATA[branch]()
    engine = connections.engine(database_url, "test", poolclass=NullPool)
    with engine.connect() as connection:
        driver = connection.connection.driver_connection
        migrated = migrated_definitions(driver, branch)
        connection.exec_driver_sql("ALTER SCHEMA public RENAME TO migrated; CREATE SCHEMA public")
        metadata.create_all(connection, checkfirst=False)
        created = read_definitions(driver, "public")
    del migrated[f"{branch}_schema_version"]
    assert described_tables(created) == described_tables(migrated)


def test_comments_describe_tables_and_columns(monkeypatch):
    script = """
-- A heading ---

-- The first
-- paragraph.
--
-- Invariants.
CREATE TABLE notes (
    a text NOT NULL,  -- one line,
                      -- and the next
    b text,
    c text,
    -- About the constraint.
    CONSTRAINT notes_pkey PRIMARY KEY (a)
);

COMMENT ON COLUMN notes.b IS
    'Stored.';
"""
    table = read(monkeypatch, script).tables["public.notes"]
    assert table.info["doc"] == "The first paragraph."
    assert [column.doc for column in table.columns] == ["one line, and the next", "Stored.", None]


def test_column_in_an_unsupported_form_is_refused(monkeypatch):
    with pytest.raises(ValueError, match="a text REFERENCES other"):
        read(monkeypatch, "CREATE TABLE notes (\n    a text REFERENCES other,\n);")
