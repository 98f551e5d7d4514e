"""Sites whose search path selects a schema: for the whole site, or for each tenant."""

import pytest

from tests.support.snippets import shown
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def test_migrate_refuses_a_search_path_until_the_schemas_are_set(project):
    assert project.manage("migrate").stderr == ""

    project.sql("CREATE SCHEMA staging; CREATE TABLE staging.effects (key text)")
    project.configure("DATABASES['default']['OPTIONS']['options'] = '-c search_path=staging'")
    refused = project.manage("migrate", check=False)
    assert refused.returncode != 0
    assert "OUTBOX_SCHEMA=public" in refused.stderr

    project.configure("OUTBOX |= {'OUTBOX_SCHEMA': 'public', 'CONSUMER_SCHEMA': 'public'}")
    assert project.manage("migrate").stderr == ""

    project.configure("OUTBOX |= {'OUTBOX_SCHEMA': 'staging', 'CONSUMER_SCHEMA': 'staging'}")
    assert project.manage("migrate").stderr == ""
    project.module("work", "@task\ndef note(): write('ran')")
    project.start("outbox_worker")
    project.shell("from shop.work import note; note.enqueue()")
    eventually(lambda: project.sql("TABLE staging.effects"))
    assert project.sql("TABLE public.outbox") == []
    assert "search-path" not in project.log.read_text()


@pytest.mark.parametrize("has_transaction", [False, True])
def test_documented_task_selects_and_resets_its_tenant(project, has_transaction):
    for tenant in ("acme", "globex"):
        project.sql(f"CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.effects (key text)")
    project.configure("DATABASES['default']['CONN_MAX_AGE'] = None")  # the tasks share a connection
    project.configure(f"TASKS['default']['OPTIONS'] = {{'TRANSACTION': {has_transaction}, 'RETRY': {{'attempts': 1}}}}")
    project.module("work", shown("docs/reference/django.md", "tenant"))
    project.write(
        "apps/shop/work.py",
        """
        def create_invoice(order_id):
            if order_id == "python error":
                raise ValueError
            if order_id == "sql error":
                connection.cursor().execute("SELECT 1 / 0")
            write(order_id)

        @task
        def without_tenant():
            write("shared")
        """,
    )
    project.manage("migrate")
    project.start("outbox_worker")
    statuses = project.shell("""
        from shop.work import invoice, without_tenant
        for call in [("acme", "a"), ("acme", "python error"), ("globex", "sql error"), ("globex", "g")]:
            show(finished(invoice.enqueue(*call)).status, finished(without_tenant.enqueue()).status)
    """)
    assert [tenants for tenants, _ in statuses] == ["SUCCESSFUL", "FAILED", "FAILED", "SUCCESSFUL"]
    assert project.sql("TABLE acme.effects") == [("a",)]
    assert project.sql("TABLE globex.effects") == [("g",)]
    assert project.effects() == ["shared"] * 4
