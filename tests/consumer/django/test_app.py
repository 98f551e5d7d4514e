"""The app's migrations, checks and forwarded commands."""

from __future__ import annotations

import json

import alembic.command
import psycopg
import pytest
from sqlalchemy import NullPool

from outbox.postgres import connections
from outbox.postgres import schema as schemas
from tests.support.paths import ROOT
from tests.support.snippets import blocks
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

_REVISIONS = "SELECT o.version_num, c.version_num FROM {0}.outbox_schema_version o, {0}.consumer_schema_version c"
_HEADS = [(schemas.head("outbox"), schemas.head("consumer"))]


@pytest.fixture
def database_template():
    return "template0"


def _documented(name, page="docs/how-to/django.md"):
    return next(block.text for block in blocks(ROOT / page) if block.name == name)


def test_documented_settings_pass_the_checks(project):
    project.configure("INSTALLED_APPS.remove('consumer.django'); del OUTBOX, TASKS")
    project.configure(_documented("settings") + "\n" + _documented("options"))
    project.module("tasks", "@task\ndef credit_account(): ...")
    assert "no issues" in project.manage("check").stdout


def test_float_in_the_setting_is_never_ambiguous(project):
    project.configure("OUTBOX['CONSUMER_CLAIM_SECONDS'] = 1.125")
    code = """
        from consumer.django.configuration import command_environment
        from consumer.settings import ConsumerSettings
        os.environ.update(command_environment())
        show(ConsumerSettings().claim_seconds)
    """
    assert project.shell(code) == [[1.125]]


def test_migrate_precedes_a_data_migration_that_records_an_event(project):
    project.configure("OUTBOX |= {'OUTBOX_SCHEMA': 'events', 'CONSUMER_SCHEMA': 'events'}")
    project.write("apps/shop/migrations/__init__.py", "")
    project.write(
        "apps/shop/migrations/0001_announce.py",
        """
        from django.db import migrations
        from outbox import Event, Writer
        def announce(apps, editor):
            Writer("events").record(editor.connection, Event(topic="shop", type="opened", payload={}))
        class Migration(migrations.Migration):
            run_before = [("outbox_consumer", "0001_initial")]
            operations = [migrations.RunPython(announce)]
        """,
    )
    project.manage("migrate")
    assert project.sql(_REVISIONS.format("events")) == _HEADS
    assert project.sql("SELECT type FROM events.outbox") == [("opened",)]
    project.manage("makemigrations", "--check")


def test_project_with_the_migration_recipe_adds_the_app_later(project):
    project.write("apps/shop/migrations/__init__.py", "")
    project.write("apps/shop/migrations/0001_outbox.py", _documented("migration", "docs/reference/django.md"))
    project.write("before.py", "from site_settings import *\nINSTALLED_APPS, TASKS = ['shop'], {}")
    project.manage("migrate", "--settings=before")
    project.sql("SELECT outbox_record('shop', 'opened', '{}')")
    project.manage("migrate")
    assert project.sql("SELECT count(*) FROM outbox") == [(1,)]
    project.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")  # a new database runs both
    project.manage("migrate")
    assert project.sql(_REVISIONS.format("public")) == _HEADS


def test_migrate_covers_the_tables_when_django_has_nothing_to_apply(project):
    project.manage("migrate")
    project.configure("OUTBOX['CONSUMER_SCHEMA'] = OUTBOX['OUTBOX_SCHEMA'] = 'later'")
    assert "No migrations to apply" in project.manage("migrate").stdout
    assert project.sql(_REVISIONS.format("later")) == _HEADS


def test_migrate_explains_tables_without_a_revision(project):
    schemas.upgrade(project.database_url, "outbox")
    with psycopg.connect(project.database_url) as connection:
        connection.execute("TRUNCATE outbox_schema_version, outbox_epoch")
    assert "schema-only dump" in project.manage("migrate", check=False).stderr


@pytest.mark.any_django
def test_migrate_gives_up_a_lock_wait(project):
    schemas.upgrade(project.database_url, "outbox")
    project.configure("import outbox.postgres.schema; outbox.postgres.schema.WAIT_SECONDS = 0")
    with psycopg.connect(project.database_url) as blocker:
        blocker.execute("LOCK outbox_schema_version")
        assert "run manage.py migrate again" in project.manage("migrate", check=False).stderr


def _install_older_tables(url):
    """Create the tables of 0.4.0. Both branches have changed since."""
    for branch, revision in ("outbox", "outbox_0014"), ("consumer", "consumer_0017"):
        config = schemas._config(branch, "public")
        with connections.engine(url, "test", poolclass=NullPool).begin() as connection:
            config.attributes["connection"] = connection
            alembic.command.upgrade(config, revision)


#: The tables on which a session holds a lock while it waits for `entity_versions`, by transaction.
_LOCKS_OF_THE_WAITER = """
    SELECT waiting.virtualtransaction, array_agg(held.relation::regclass::text)
    FROM pg_locks waiting JOIN pg_locks held ON held.pid = waiting.pid AND held.granted AND held.locktype = 'relation'
    WHERE NOT waiting.granted AND waiting.relation = 'entity_versions'::regclass
        AND waiting.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    GROUP BY 1
"""


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_migrate_releases_the_outbox_before_it_changes_the_consumers_tables(project, driver):
    if driver == "psycopg2":
        project.is_forked = False
        project.configure(_documented("psycopg2"))
    _install_older_tables(project.database_url)
    with psycopg.connect(project.database_url) as handler:
        handler.execute("SELECT FROM entity_versions")
        migration = project.start("migrate")
        [(attempt, locked)] = eventually(lambda: project.sql(_LOCKS_OF_THE_WAITER), 60)
        assert [table for table in locked if table.startswith("outbox")] == []
        assert project.sql(_REVISIONS.format("public")) == [(schemas.head("outbox"), "consumer_0017")]
        eventually(lambda: dict(project.sql(_LOCKS_OF_THE_WAITER)).keys() - {attempt}, message="it is retried")
    assert migration.wait(60) == 0
    assert project.sql(_REVISIONS.format("public")) == _HEADS


@pytest.mark.any_django
def test_migrate_continues_after_it_was_killed_between_the_branches(project):
    project.manage("migrate", "outbox_consumer", "0001")
    project.configure("OUTBOX['CONSUMER_SCHEMA'] = OUTBOX['OUTBOX_SCHEMA'] = 'later'")
    project.sql("CREATE SCHEMA later")
    with psycopg.connect(project.database_url) as blocker:
        blocker.execute("CREATE TABLE later.entity_versions ()")  # uncommitted, so a concurrent creator blocks
        migration = project.start("migrate")
        eventually(lambda: project.sql("SELECT to_regclass('later.outbox')") != [(None,)], 60)
        migration.kill()
        migration.wait(60)
        blocker.rollback()
    assert "0002_unmanaged" in project.manage("migrate").stdout
    assert project.sql(_REVISIONS.format("later")) == _HEADS


@pytest.mark.any_django
def test_migrate_leaves_no_timeout_in_an_enclosing_transaction(project):
    code = """
        from django.core.management import call_command
        from django.db import connection, transaction
        with transaction.atomic(), connection.cursor() as cursor:
            call_command("migrate", verbosity=0)
            for name in "lock_timeout", "idle_in_transaction_session_timeout":
                cursor.execute(f"SHOW {name}")
                show(*cursor.fetchone())
    """
    assert project.shell(code) == [["0"], ["0"]]


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("OUTBOX['CONCURRENCY'] = 4", "Did you mean 'CONSUMER_CONCURRENCY'?"),
        ("OUTBOX['CONSUMER_THREADS'] = 4", "unknown key, 'CONSUMER_THREADS'"),
        ("OUTBOX['DATABASE'] = 'other'", "'other', which is not in DATABASES"),
        ("TASKS['default']['OPTIONS']['RETRY'] = {'attempts': 0}", "attempts must be 1 to 10,000"),
        ("TASKS['default']['OPTIONS']['retries'] = 1", "not retries"),
        ("TASKS['default']['QUEUES'] = []", "QUEUES is empty"),
        ("INSTALLED_APPS.remove('consumer.django')", "requires 'consumer.django' in INSTALLED_APPS"),
    ],
)
@pytest.mark.any_django
def test_check_names_the_mistake(project, setting, message):
    project.configure(setting)
    project.module("__init__", "")  # Django registers the backends' checks when the task framework is imported
    assert message in project.manage("check", check=False).stderr


def test_checks_are_quiet_on_a_site_that_keeps_psycopg2(project):
    project.is_forked = False  # the settings must run before Django imports its driver
    project.configure(_documented("psycopg2") + "\nSILENCED_SYSTEM_CHECKS = []")
    assert "no issues (0 silenced)" in project.manage("check").stdout


def test_site_that_has_both_drivers_must_state_its_choice(project):
    project.configure("SILENCED_SYSTEM_CHECKS = []")
    for command in ["check"], ["migrate"], ["outbox_worker"], ["outbox", "doctor"]:
        done = project.manage(*command, check=False)
        assert done.returncode == 1
        assert _documented("psycopg3").strip() in done.stderr
    project.configure(_documented("psycopg3"))
    assert "no issues (1 silenced)" in project.manage("check").stdout


@pytest.mark.parametrize(
    "setting",
    [
        "import sys; sys.modules['psycopg2'] = None",
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}}",
    ],
    ids=["one driver", "SQLite"],
)
def test_checks_are_quiet_if_the_driver_cannot_have_changed(project, setting):
    project.configure(f"{setting}\nSILENCED_SYSTEM_CHECKS = []")
    assert "no issues (0 silenced)" in project.manage("check").stdout


@pytest.mark.parametrize("options", [{}, {"TASKS": {"shop.work.note": {"TRANSACTION": True}}}])
@pytest.mark.any_django
def test_backend_must_state_whether_tasks_have_a_transaction(project, options):
    project.module("work", "@task\ndef note(): ...")
    project.configure(f"TASKS['default']['OPTIONS'] = {options!r}")
    for command in ["check"], ["outbox_worker"], ["outbox", "doctor"]:
        done = project.manage(*command, check=False)
        assert done.returncode == 1
        assert 'Add "TRANSACTION": False' in done.stderr
    project.configure("SILENCED_SYSTEM_CHECKS += ['outbox_consumer.E005']")
    assert 'Add "TRANSACTION": False' in project.manage("outbox_worker", check=False).stderr
    project.configure("TASKS['default']['OPTIONS']['TRANSACTION'] = False")
    assert "no issues (1 silenced)" in project.manage("check").stdout


@pytest.mark.any_django
def test_commands_use_the_settings(project):
    project.environment["DATABASE_URL"] = "postgis://read-by-the-settings-only"
    project.manage("migrate")
    assert json.loads(project.forward("outbox", "migrate", "--json", "--settings=site_settings").stdout) == {
        "tables": "outbox",
        "schema": "public",
        "revision": schemas.head("outbox"),
    }
    assert "Dead letters and jobs" in project.forward("consumer", "--help").stdout
    assert project.manage("consumer", "no-such-command", check=False).returncode == 2
    called = project.shell("""
        import io
        from django.core.management import call_command
        call_command("consumer", "migrate", "--json", stdout=(output := io.StringIO()))
        show(json.loads(output.getvalue())["revision"])
    """)
    assert called == [[schemas.head("consumer")]]
