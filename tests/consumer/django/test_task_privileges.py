"""``manage.py migrate`` closes the library's tables, including those of task results."""

# ruff: noqa: F811 - the fixture is imported

import pytest

from tests.outbox.postgres.test_access import site  # noqa: F401 - a fixture
from tests.outbox.postgres.test_closing import api_role, install_0_8_0, public_relations
from tests.support.django_project import DjangoProject

pytestmark = [pytest.mark.long, pytest.mark.any_django]


@pytest.fixture
def project(tmp_path, site, redis_url, prefix):
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        project.module("work", "@task\ndef note(): pass")
        yield project


def enqueue_as(project, role):
    code = f"""
        from shop.work import note
        connection.cursor().execute("SET ROLE {role}")
        show(note.enqueue().status)
    """
    assert project.shell(code) == [["READY"]]


def accessible(site, role):
    """Django's own tables are the application's."""
    return {name for name in site.accessible(role) if not name.startswith("django_")}


@pytest.mark.parametrize("has_migrations", [True, False])
def test_first_installation_is_closed(project, site, has_migrations):
    anon = api_role(site, "anon")
    assumed = api_role(site, "assumed")
    application = site.role("application", "LOGIN")
    site.grant_by_default(application)
    if not has_migrations:
        project.configure("MIGRATION_MODULES = {'outbox_consumer': None}")

    project.manage("migrate", "--run-syncdb")

    assert accessible(site, anon) | accessible(site, assumed) == set()
    enqueue_as(project, application)
    project.forward("outbox", "migrate", "--keep", assumed)
    enqueue_as(project, assumed)
    assert accessible(site, anon) == set()


def test_later_migrations_close_the_task_tables_again(project, site):
    anon = site.role("anon")
    assumed = api_role(site, "assumed")
    site.grant_by_default(anon)
    site.run("migrate", "--keep", assumed)
    project.manage("migrate")
    site.db.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {anon}")  # as a restore does
    site.run("migrate", "--revoke", assumed)

    project.manage("migrate")

    assert accessible(site, anon) | accessible(site, assumed) == {"effects"}  # the application's table


def test_upgrade_waits_for_the_choices(project, site):
    anon = api_role(site, "anon")
    assumed = api_role(site, "assumed")
    install_0_8_0(site)

    refused = project.manage("migrate", check=False)

    assert refused.returncode != 0
    assert f"give {anon}, {assumed} access" in refused.stderr
    for package in "outbox", "consumer":
        project.forward(package, "migrate", "--keep", assumed, "--revoke", anon)
    project.manage("migrate")
    assert accessible(site, anon) == set()
    enqueue_as(project, assumed)


@pytest.mark.parametrize("grantee", ["writer", "group", "PUBLIC"])
def test_writer_keeps_the_task_tables_that_it_has_only_through_default_privileges(project, site, grantee):
    group = site.role("group")
    writer = site.role("producer", f"IN ROLE {group}")
    grantee = {"writer": writer, "group": group}.get(grantee, grantee)
    site.db.execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {grantee}")
    site.run("migrate")
    site.apply_roles()
    site.db.execute(f"GRANT {site.prefix}_writer TO {writer}")

    project.manage("migrate")

    enqueue_as(project, writer)
    assert accessible(site, group) | (public_relations(site) - {"django_migrations"}) == set()
