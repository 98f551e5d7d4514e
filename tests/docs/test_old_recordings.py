"""Follow "Convert old recordings" in CHANGELOG.md, with each tool that migrates."""

import re
import sys
from pathlib import Path

import pytest

from outbox.embedded import PostgresServer
from outbox.errors import SchemaError
from outbox.postgres import schema
from pytest_outbox import new_database
from tests.docs.test_tables_page import create_alembic_project
from tests.outbox.recorded_tables.database import PRODUCTS, connect
from tests.outbox.recorded_tables.test_conversion import install_release
from tests.support import forkserver
from tests.support.django_project import DjangoProject
from tests.support.snippets import shown
from tests.support.terminal import environment

pytestmark = pytest.mark.long

TRACK = "SRID=4326;LINESTRING M(1.23456789012345 2 100, 3 4 200)"
#: Like PostGIS, it has an immutable cast to json that loses data.
STAND_IN = f"""
    CREATE TYPE geometry AS ENUM ('{TRACK}');
    CREATE FUNCTION as_json(geometry) RETURNS json IMMUTABLE STRICT RETURN '{{"type":"LineString"}}'::json;
    CREATE CAST (geometry AS json) WITH FUNCTION as_json
"""
ROUTES = """
    CREATE TABLE routes (id int PRIMARY KEY, name text, track geometry);
    SELECT outbox_record_changes('routes', 'routes', 'route', ARRAY['name', 'track'])
"""
ALEMBIC_REVISION = """
from alembic import op
from outbox.migrate import migrate
def upgrade():
    migrate(op.get_bind(), "outbox")
"""


@pytest.fixture(scope="module")
def geometry_server(postgres_url):
    """A server's URL and the script that defines ``geometry``, which is PostGIS if Debian's package is installed."""
    for control in Path("/usr/share/postgresql").glob("*/extension/postgis.control"):
        with PostgresServer(binaries=Path("/usr/lib/postgresql", control.parts[-3], "bin")) as server:
            yield server.url, "CREATE EXTENSION postgis"
        return
    yield postgres_url, STAND_IN


def payloads(db):
    """Write a row with a track and one without, and return the bytes of their events."""
    db.execute("DELETE FROM routes; DELETE FROM outbox")
    db.execute("INSERT INTO routes VALUES (1, 'a', %s), (2, 'b', NULL)", (TRACK,))
    return db.value("SELECT array_agg(data ORDER BY key) FROM outbox")


def is_exact(db, field):
    payloads(db)
    query = "SELECT payload ->> %s = concat(track) FROM outbox_events, routes WHERE key = '1' AND routes.id = 1"
    return db.value(query, (field,))


@pytest.mark.parametrize(
    ("revisions", "has_second_table"),
    [
        pytest.param(["outbox_0016"], False, id="0.6.0"),
        pytest.param(["outbox_0016"], True, id="0.6.0, partly converted by the failed migration"),
        pytest.param(["outbox_0018"], False, id="0.7.0"),
        pytest.param(["outbox_0018", "outbox_0021"], False, id="0.8.0"),
    ],
)
def test_generated_column_keeps_the_payloads(geometry_server, revisions, has_second_table):
    server_url, create_type = geometry_server
    with new_database(server_url) as url, connect(url, autocommit=True) as db:
        install_release(url, revisions[0])
        db.execute(f"{create_type}; {ROUTES}")
        if has_second_table:
            db.execute(PRODUCTS)
            db.record()
        for later in revisions[1:]:
            install_release(url, later, since=revisions[0])
        before = payloads(db)
        assert b'"type":"LineString"' in before[0]
        with pytest.raises(SchemaError, match="column track"):
            schema.upgrade(url, "outbox")

        db.execute(shown("docs/reference/recorded-tables.md", "geojson"))
        assert payloads(db) == before
        schema.upgrade(url, "outbox")
        assert payloads(db) == before
        db.record_rows("routes")
        assert db.problems(["routes"]) == []

        db.record("routes", ["name", "track_geojson AS track", "track AS exact_track"], "routes", "route")
        assert is_exact(db, "exact_track")


def run(folder, url, *arguments):
    variables = environment() | {"DATABASE_URL": url}
    command = [sys.executable, "-P", "-m", *arguments]
    return forkserver.run(command, cwd=folder, env=variables, capture_output=True, text=True)


@pytest.fixture(params=["outbox", "alembic", "django"])
def migrate(request, empty_database_url, tmp_path, redis_url, prefix):
    """A function that runs a tool's command, and returns its process."""
    if request.param == "outbox":
        yield lambda: run(tmp_path, empty_database_url, "outbox", "migrate")
    elif request.param == "alembic":
        url = empty_database_url.replace("postgresql://", "postgresql+psycopg://")
        create_alembic_project(tmp_path, url, ALEMBIC_REVISION)
        yield lambda: run(tmp_path, empty_database_url, "alembic", "upgrade", "head")
    else:
        with DjangoProject(tmp_path, empty_database_url, redis_url, prefix) as project:
            yield lambda: project.manage("migrate", check=False)


def test_tool_prints_statements_that_convert_the_table(migrate, empty_database_url):
    install_release(empty_database_url, "outbox_0018")
    with connect(empty_database_url, autocommit=True) as db:
        db.execute(f"{STAND_IN}; {ROUTES}")
        install_release(empty_database_url, "outbox_0021", since="outbox_0018")
        refused = migrate()
        assert refused.returncode == 1
        assert "public.routes records column track" in refused.stderr
        assert db.value("TABLE outbox_schema_version") == "outbox_0021"
        assert not is_exact(db, "track")

        [statements] = re.findall("`(BEGIN.*?)`", refused.stderr)
        db.execute(statements)
        migrated = migrate()
        assert migrated.returncode == 0, migrated.stderr
        assert is_exact(db, "track")
