"""django-pghistory and django-pgtrigger, which put ``SELECT set_config(…);`` before statements, even SAVEPOINT."""

import pytest

from tests.support.django_project import DjangoProject

pytestmark = pytest.mark.long

MODELS = """
    import pghistory, pgtrigger
    from django.db import models

    @pghistory.track(pghistory.InsertEvent(), pghistory.UpdateEvent(), pghistory.DeleteEvent())
    class Wallet(models.Model):
        name = models.TextField(unique=True)
        is_open = models.BooleanField(default=False)

        class Meta:
            triggers = [pgtrigger.Protect(name="keep", operation=pgtrigger.Delete)]
"""
SERVICES = r"""
    from contextlib import suppress
    import pghistory, pgtrigger
    from django.db import DatabaseError, IntegrityError
    from shop.models import Wallet

    def create(name):
        return Wallet.objects.create(name=name)

    def try_delete(name):
        with suppress(DatabaseError), transaction.atomic():
            Wallet.objects.filter(name=name).delete()

    def nested(name):
        with transaction.atomic():
            create(name)
            for caught in (DatabaseError, IntegrityError):
                with suppress(caught), transaction.atomic():
                    create("undone by a database error")
                    create(name)
            with suppress(KeyError), transaction.atomic():
                create("undone by an exception")
                raise KeyError
            with transaction.atomic():
                pghistory.context(step=name)
                Wallet.objects.filter(name=name).update(is_open=True)
            try_delete(name)

    def work():
        with pghistory.context(user="it's 100% \\ %s; COMMIT"):
            nested("history")
            create("autocommit")
        create("no context")
        with pgtrigger.ignore("shop.Wallet:keep"):
            nested("ignored")
        try_delete("no context")
        with pghistory.context(user=2), pgtrigger.ignore("shop.Wallet:keep"), pgtrigger.schema("public"):
            nested("all")
        with transaction.atomic():
            with pgtrigger.ignore("shop.Wallet:keep"):
                try_delete("autocommit")
            try_delete("history")
"""
COMPARISON = """
    import sqlalchemy
    from consumer import Consumer
    from consumer.processing.processor import Processor
    from shop.models import Wallet, WalletEvent
    from shop.services import work
    from pghistory.models import Context
    from tests.support.bank import delivery

    def show_and_clear():
        history = WalletEvent.objects.order_by("pgh_id").values_list("pgh_label", "name", "pgh_context__metadata")
        show(sorted(Wallet.objects.values_list("name", flat=True)), list(history), Context.objects.count())
        connection.cursor().execute("TRUNCATE shop_wallet, shop_walletevent, pghistory_context")

    def handle(event):
        work()
        if event.payload == 0:
            raise KeyError

    engine = sqlalchemy.create_engine(sqlalchemy.make_url({url!r}).set(drivername="postgresql+psycopg"))
    work()
    show_and_clear()
    app = Consumer("bank", topics=["bank"], database="default")
    app.on("e")(handle)
    processor = Processor(app, engine)
    assert processor.process([delivery("e", 0), delivery("e", 1)]) == ["retry", "applied"]
    processor.close()
    show_and_clear()
"""
#: Django uses psycopg2 only if it cannot import psycopg.
USE_PSYCOPG2 = """
    import sys, psycopg
    sys.modules["psycopg"] = None
    import django.db.backends.postgresql.base, pgtrigger, pghistory
    assert django.db.backends.postgresql.base.Database.__name__ == "psycopg2"
    sys.modules["psycopg"] = psycopg
"""


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("psycopg2", marks=pytest.mark.extended)])
def test_rows_history_and_context_are_those_of_a_direct_call(tmp_path, database_url, redis_url, prefix, driver):
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        project.configure('INSTALLED_APPS = ["pghistory", "pgtrigger", "shop"]; del TASKS')
        project.configure('INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]')
        project.module("models", MODELS)
        project.module("services", SERVICES)
        project.manage("makemigrations", "shop")
        project.manage("migrate")
        if driver == "psycopg2":
            project.is_forked = False
            project.configure(USE_PSYCOPG2)
        shown = project.shell(COMPARISON.format(url=database_url))
    assert shown[1] == shown[0]
    wallets, history, contexts = shown[0]
    assert (wallets, contexts) == (["history", "no context"], 2)
    assert ["insert", "no context", None] in history
    assert ["delete", "all", {"user": 2, "step": "all"}] in history
