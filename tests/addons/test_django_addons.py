"""Query caches, audit logs, a profiler and a pool. They patch Django, so `django_site` runs in a subprocess."""

import json
import subprocess
import uuid
from contextlib import ExitStack
from functools import cache

import pytest

from tests.support.django_project import DjangoProject

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("django-addons")]  # start each site only once

MODELS = """
from contextlib import contextmanager, nullcontext
from django.db import models
class Wallet(models.Model):
    cents = models.IntegerField()
audited = nullcontext
def audit_trail(pk):
    return []
"""
#: What each add-on adds to the models.
ADDONS = {
    "cachalot": "",
    "cacheops": "",
    "simple_history": """
import simple_history
simple_history.register(Wallet)
def audit_trail(pk):
    return [entry.cents for entry in Wallet.history.filter(id=pk)]
""",
    "reversion": """
import reversion
from reversion.models import Version
reversion.register(Wallet)
audited = reversion.create_revision
def audit_trail(pk):
    return [version.field_dict["cents"] for version in Version.objects.get_for_object_reference(Wallet, pk)]
""",
    "dj_db_conn_pool": "",
    "silk": """
@contextmanager
def audited():
    from django.http import HttpResponse
    from django.test import RequestFactory
    from silk.collector import DataCollector
    from silk.middleware import SilkyMiddleware
    middleware = SilkyMiddleware(None)
    request = RequestFactory().get("/deposit")
    request.silk_filters = {}
    middleware.process_request(request)
    yield
    middleware.process_response(request, HttpResponse())
    DataCollector().clear()
def audit_trail(pk):
    from silk.models import SQLQuery
    return [query.request.path for query in SQLQuery.objects.filter(query__regex=f"^UPDATE .shop_wallet.* = {pk}$")]
""",
}
caches = pytest.mark.parametrize("addon", ["cachalot", "cacheops"])
sync_and_async = pytest.mark.parametrize("form", ["sync", "async"])


def install(project, addon, redis_url):
    prefix = uuid.uuid4().hex
    project.configure(f"""
        INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth", {addon!r}]
        DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
        ROOT_URLCONF = "site_urls"
        BANK_URL = {project.database_url!r}
        CACHES = {{"default": {{
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": {redis_url!r},
            "KEY_PREFIX": {prefix!r},
        }}}}
        CACHALOT_TIMEOUT = 600
        CACHEOPS_REDIS = {redis_url!r}
        def CACHEOPS_PREFIX(query):
            from django.db import connection
            return {prefix!r} + getattr(connection, "tenant", "")
        CACHEOPS = dict.fromkeys(["shop.*", "outbox_consumer.*"], {{"ops": "all", "timeout": 600}})
        MIGRATION_MODULES = dict.fromkeys(["auth", "contenttypes", "reversion", "silk"])
    """)
    if addon == "dj_db_conn_pool":
        project.configure('DATABASES["default"]["ENGINE"] = "dj_db_conn_pool.backends.postgresql"')
    project.write("site_urls.py", "urlpatterns = []")
    project.module("models", MODELS + ADDONS[addon])
    project.manage("migrate", "--run-syncdb")


@pytest.fixture(scope="module")
def sites(tmp_path_factory, new_database_url, redis_url):
    """Provides the project of an add-on, and the process that runs its scenarios."""
    with ExitStack() as cleanup:

        @cache
        def start(addon):
            project = DjangoProject(tmp_path_factory.mktemp(addon), new_database_url(), redis_url, uuid.uuid4().hex)
            cleanup.enter_context(project)
            install(project, addon, redis_url)
            process = project.popen(
                ["shell", "-v0", "-c", "import tests.addons.django_site as s; s.main()"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=cleanup.enter_context(project.log.open("a")),
                bufsize=0,
            )
            cleanup.enter_context(process)
            cleanup.callback(process.kill)
            return project, process

        yield start


@pytest.fixture
def run(sites, addon):
    project, process = sites(addon)

    def run_scenario(*call):
        process.stdin.write(json.dumps(call).encode() + b"\n")
        answer = process.stdout.readline()
        assert answer, project.log.read_text()[-3000:]
        return json.loads(answer)

    return run_scenario


def wallet(cents):
    return {"stored": cents, "viewed": cents, "audit": []}


def addons_and_forms():
    for addon, audit_code in ADDONS.items():
        yield addon, "sync"
        for form in ("async", "batch", "timeout"):
            yield pytest.param(addon, form, marks=[pytest.mark.extended] if audit_code else [])


@pytest.mark.parametrize(("scenario", "cents"), [("failed_attempt", 10), ("concurrent_reader", 20)])
@pytest.mark.parametrize(("addon", "form"), list(addons_and_forms()))
def test_handler_matches_the_direct_call(run, addon, scenario, cents, form):
    expected = run(scenario, "direct")
    assert expected["stored"] == expected["viewed"] == cents
    assert bool(expected["audit"]) == bool(ADDONS[addon])
    assert run(scenario, form) == expected


@caches
@sync_and_async
def test_commit_hook_runs_once_after_the_invalidation(run, form):
    assert run("commit_hook", form) == [10]


@caches
@sync_and_async
def test_invalidation_of_a_separate_transaction_survives_a_failure(run, form):
    assert run("separate_write", form) == [0, 10]


@caches
@sync_and_async
def test_value_read_in_a_separate_transaction_does_not_reach_the_handler(run, form):
    assert run("separate_read", form) == [0, 20, 20]


@caches
@pytest.mark.parametrize(("is_committed", "seen"), [(True, [10]), (False, [10, 10])])
def test_commit_in_doubt_invalidates_without_publishing(run, is_committed, seen):
    assert run("commit_in_doubt", is_committed) == wallet(10) | {"seen": seen}


@pytest.mark.parametrize(("addon", "waits"), [("cachalot", True), ("cacheops", True), ("reversion", False)])
def test_commits_wait_for_the_disk_only_if_atomic_is_wrapped(run, waits):
    assert run("commits_wait_for_disk") == [waits, waits]


@caches
@pytest.mark.parametrize("fault", ["timeout", "open block", "failed entry", "failed exit", "retried conflict"])
def test_next_event_invalidates_after_a_fault_in_a_block(run, fault):
    assert run("after_fault", fault) == wallet(10)


@pytest.mark.parametrize("addon", ["dj_db_conn_pool"])
def test_pool_replaces_a_lost_connection(run):
    assert run("lost_connection") == wallet(10)


@pytest.mark.parametrize("addon", ["cachalot"])
def test_undone_value_is_not_published_even_briefly(run):
    assert run("values_during_invalidation") == [0]


@pytest.mark.parametrize("addon", ["cacheops"])
def test_invalidation_has_the_tenant_of_the_wrapper(run):
    assert run("tenant_of_wrapper") == [0, 10]


@caches
def test_wrapper_and_async_handler_see_each_others_writes(run):
    assert run("wrapper_and_async_handler") == wallet(30)


@caches
@pytest.mark.parametrize("is_async", [False, True])
def test_rehearsal_with_eager_tasks_in_a_test_case(run, is_async):
    assert run("rehearsal_in_test_case", is_async) == [0, 20, 0]


@pytest.mark.parametrize("addon", ["cachalot", pytest.param("cacheops", marks=pytest.mark.extended)])
def test_status_and_effects_of_concurrent_tasks(sites, addon):
    project, _ = sites(addon)
    project.module(
        "tasks",
        """
        from shop.models import Wallet
        @task(takes_context=True)
        def deposit(context, pk):
            wallet = Wallet.objects.get(pk=pk)
            wallet.cents += 10
            wallet.save()
            return Wallet.objects.get(pk=pk).cents // (context.attempt - 1)
        """,
    )
    [ids] = project.shell("""
        from shop.tasks import Wallet, deposit
        results = [deposit.enqueue(Wallet.objects.create(cents=0).pk) for _ in range(4)]
        show(*(deposit.get_result(result.id).id for result in results))
    """)
    worker = project.start("outbox_worker", "--concurrency", "4")
    seen = project.shell(f"""
        from shop.tasks import deposit
        for id in {ids}:
            result = finished(deposit.get_result(id))
            show(result.status, result.attempts, result.return_value)
    """)
    worker.terminate()
    assert seen == [["SUCCESSFUL", 2, 10]] * 4
