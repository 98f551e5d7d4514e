"""Tasks without a transaction have the same results and effects as on Django's immediate backend."""

from __future__ import annotations

import pytest
from psycopg.conninfo import conninfo_to_dict

pytestmark = pytest.mark.long

_SETTINGS = """
    import os
    TIME_ZONE = "Asia/Kolkata"
    DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
    DATABASES["replica"] = dict(DATABASES["default"])
    DATABASES["archive"] = dict(DATABASES["default"], NAME={archive!r})
    TASKS["default"]["OPTIONS"] = {{"TRANSACTION": False, "RETRY": {{"attempts": 1}}}}
    if "IMMEDIATE" in os.environ:
        package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
        TASKS["default"] = {{"BACKEND": package + ".backends.immediate.ImmediateBackend"}}
"""

_MODELS = """
    from django.db import models

    class Product(models.Model):
        name = models.TextField(unique=True)
        stock = models.PositiveIntegerField(default=0)

    class Entry(models.Model):
        product = models.ForeignKey(Product, models.CASCADE, null=True)
        data = models.JSONField()
"""

#: Each task whose name has no leading underscore is a case. It starts with one product, "tea", with a stock of 10.
_TASKS = """
    import asyncio, contextlib, io, sys
    from concurrent.futures import ThreadPoolExecutor
    from asgiref.sync import sync_to_async
    from django.core.management import call_command
    from django.db import IntegrityError, OperationalError, close_old_connections
    from django.db.models import F
    from django.utils import timezone
    from shop.models import Entry, Product

    class OutOfStock(Exception):
        pass

    def tea():
        return Product.objects.filter(name="tea")

    def sell():
        tea().update(stock=F("stock") - 1)

    def log(data):
        Entry.objects.create(data=data)

    def in_threads(function, count=1):
        def call(_):
            with contextlib.closing(connection):
                return function()
        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(call, range(count)))

    @task
    def reports_progress():
        seen = []
        for _ in range(3):
            sell()
            seen += in_threads(lambda: tea().get().stock)
        return seen

    @task
    def saves_its_failure():
        try:
            sell()
            raise OutOfStock("no more tea")
        except OutOfStock as error:
            log(f"failed: {error}")
            raise

    @task
    def exits():
        sell()
        sys.exit(3)

    @task
    def returns_a_model():
        return Product.objects.create(name="coffee")

    @task
    def rolls_back_a_block():
        log("before")
        with transaction.atomic():
            sell()
            with contextlib.suppress(OutOfStock), transaction.atomic():
                log("inner")
                raise OutOfStock
        with transaction.atomic():
            log("last")
            raise OutOfStock

    @task
    @transaction.atomic
    def is_atomic():
        sell()
        raise OutOfStock

    @task
    def commits_in_batches():
        for batch in range(3):
            with transaction.atomic(durable=True):
                Entry.objects.bulk_create(Entry(data=[batch, row]) for row in range(2))
                tea().update(stock=F("stock") - 4)  # the third batch violates the CHECK constraint

    @task
    def commits_manually():
        transaction.set_autocommit(False)
        try:
            log("kept")
            transaction.commit()
            log("undone")
            transaction.rollback()
        finally:
            transaction.set_autocommit(True)

    @task
    def uses_on_commit():
        transaction.on_commit(lambda: log("at once"))
        with transaction.atomic():
            transaction.on_commit(lambda: log("after the block"))
            log("in the block")
        with transaction.atomic():
            transaction.on_commit(lambda: log("never"))
            transaction.set_rollback(True)
        log("end")

    @task
    def fails_in_on_commit():
        with transaction.atomic():
            sell()
            transaction.on_commit(lambda: Product.objects.get(name="coffee"))

    @task
    def catches_integrity_errors():
        for name in "coffee", "tea", "cocoa":
            try:
                Product.objects.create(name=name)
            except IntegrityError:
                log(f"duplicate: {name}")

    @task
    def catches_a_deferred_constraint():
        try:
            Entry.objects.create(product_id=404, data="orphan")
        except IntegrityError:
            log("no such product")

    @task
    def catches_a_statement_timeout():
        try:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute("SET LOCAL statement_timeout = 50")
                cursor.execute("SELECT pg_sleep(60)")
        except OperationalError:
            log("timed out")
        with connection.cursor() as cursor:
            cursor.execute("SHOW statement_timeout")
            return cursor.fetchone()

    @task
    def locks_a_row():
        @transaction.atomic
        def count_unlocked():
            return len(tea().select_for_update(skip_locked=True))
        with transaction.atomic():
            product = tea().select_for_update().get()
            product.stock -= 1
            product.save()
            during = in_threads(count_unlocked)
        return during + in_threads(count_unlocked)

    @task
    def locks_outside_a_block():
        tea().select_for_update().get()

    @task
    def holds_an_advisory_lock():
        def try_lock():
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_try_advisory_xact_lock(7)")
                return cursor.fetchone()[0]
        connection.cursor().execute("SELECT pg_advisory_lock(7)")
        sell()
        during = in_threads(try_lock)
        connection.cursor().execute("SELECT pg_advisory_unlock(7)")
        return during + in_threads(try_lock)

    @task
    def updates_a_row_in_threads():
        sell()
        in_threads(sell, 4)
        return tea().get().stock

    @task
    def uses_a_second_alias():
        sell()
        seen = tea().using("replica").get().stock
        tea().using("replica").update(stock=F("stock") * 2)
        return seen

    @task
    def moves_a_row_to_another_database():
        product = tea().get()
        product.save(using="archive")
        product.delete(using="default")
        raise OutOfStock

    @task
    def reconnects():
        sell()
        connection.close()
        sell()
        close_old_connections()
        sell()

    @task
    def iterates_while_writing():
        Product.objects.bulk_create(Product(name=str(number)) for number in range(5))
        for product in Product.objects.order_by("id").iterator(chunk_size=2):
            with transaction.atomic():
                product.entry_set.create(data=product.name)

    @task
    def reads_the_clock():
        with connection.cursor() as cursor:
            cursor.execute("SELECT now()")
            (first,) = cursor.fetchone()
            cursor.execute("SELECT now() FROM pg_sleep(0.001)")
            return first < cursor.fetchone()[0], str(first.tzinfo), timezone.get_current_timezone_name()

    @task
    def maintains_a_table():
        with connection.cursor() as cursor:
            cursor.execute("CREATE INDEX CONCURRENTLY by_stock ON shop_product (stock)")
            cursor.execute("VACUUM ANALYZE shop_product")
            cursor.execute("SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_stock'::regclass")
            log(cursor.fetchone())
            cursor.execute("DROP INDEX CONCURRENTLY by_stock")

    @task
    def imports_through_a_temporary_table():
        with connection.cursor() as cursor:
            cursor.execute("CREATE TEMPORARY TABLE incoming (name text, stock integer)")
            with cursor.copy("COPY incoming FROM STDIN") as copy:
                copy.write_row(["coffee", 3])
            cursor.execute("INSERT INTO shop_product (name, stock) SELECT * FROM incoming")
            cursor.execute("DROP TABLE incoming")

    @task
    def calls_a_command():
        sell()
        call_command("dumpdata", "shop", database="replica", stdout=(output := io.StringIO()))
        return output.getvalue()

    @task
    async def uses_the_async_orm():
        product, _ = await Product.objects.aget_or_create(name="coffee")
        await asyncio.gather(*(tea().aupdate(stock=F("stock") - 1) for _ in range(3)))
        await sync_to_async(transaction.atomic(log))(product.name)
        return [each.stock async for each in Product.objects.using("replica").order_by("id")]

    @task
    async def saves_its_async_failure():
        await Entry.objects.acreate(data="failed")
        await Product.objects.aget(name="coffee")

    @task
    async def uses_the_sync_orm_in_a_coroutine():
        sell()

    @task
    def _restock(name, *, by):
        Product.objects.filter(name=name).update(stock=F("stock") + by)

    @task
    def enqueues_and_fails():
        _restock.enqueue("tea", by=1)
        with transaction.atomic():
            _restock.enqueue("tea", by=20)
            transaction.set_rollback(True)
        with transaction.atomic():
            transaction.on_commit(lambda: _restock.enqueue("tea", by=300))
        raise OutOfStock

    @task
    async def enqueues_from_a_coroutine():
        await _restock.aenqueue("tea", by=1)

    @task(takes_context=True, priority=5)
    def takes_context(context):
        result = context.task_result
        log([context.attempt, result.status, result.errors, result.task.name, result.task.priority, result.backend])
        return result.enqueued_at <= result.started_at, result.finished_at
"""

_RUN = """
    from django.db import connections
    from consumer.django.models import TaskCall
    from shop import tasks
    from shop.models import Entry, Product

    for name, case in vars(tasks).items():
        if name.startswith("_") or not hasattr(case, "enqueue"):
            continue
        for alias in "default", "archive":
            connections[alias].cursor().execute("TRUNCATE shop_product, shop_entry RESTART IDENTITY")
        Product.objects.create(name="tea", stock=10)
        result = finished(case.enqueue())
        for call in TaskCall.objects.filter(finished_at=None):  # enqueued by the task
            finished(framework.default_task_backend.get_result(call.id))
        show(name, {
            "status": result.status,
            "value": result.return_value if result.status == "SUCCESSFUL" else None,
            "errors": [error.exception_class_path for error in result.errors],
            "attempts": result.attempts,
            **{
                f"{alias}.{model.__name__}": list(model.objects.using(alias).order_by("id").values_list())
                for alias in ("default", "archive")
                for model in (Product, Entry)
            },
        })
"""

#: A mistake in a case would fail on both backends alike, so the intended failures are listed.
_FAILURES = {
    "saves_its_failure": "OutOfStock",
    "exits": "SystemExit",
    "returns_a_model": "TypeError",
    "rolls_back_a_block": "OutOfStock",
    "is_atomic": "OutOfStock",
    "commits_in_batches": "IntegrityError",
    "fails_in_on_commit": "DoesNotExist",
    "locks_outside_a_block": "TransactionManagementError",
    "moves_a_row_to_another_database": "OutOfStock",
    "saves_its_async_failure": "DoesNotExist",
    "uses_the_sync_orm_in_a_coroutine": "SynchronousOnlyOperation",
    "enqueues_and_fails": "OutOfStock",
}


def test_tasks_without_a_transaction_match_the_immediate_backend(project, empty_databases):
    project.configure(_SETTINGS.format(archive=conninfo_to_dict(empty_databases())["dbname"]))
    project.module("models", _MODELS)
    project.module("tasks", _TASKS)
    project.shell("""
        from django.core.management import call_command
        for alias in "default", "archive":
            call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
    """)
    project.start("outbox_worker")
    ours = dict(project.shell(_RUN))
    project.environment["IMMEDIATE"] = "1"
    immediate = dict(project.shell(_RUN))

    errors = {name: path.rpartition(".")[2] for name, case in immediate.items() for path in case["errors"]}
    assert errors == _FAILURES
    assert ours == immediate
