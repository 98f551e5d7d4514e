"""Django's connection as the actor of `tests.consumer.processing.lending.differential`.

Django chooses its driver once per process, so this is a program: ``python -m … URL DRIVER FIRST_SEED END_SEED``.
"""

from __future__ import annotations

import importlib
import sys
from functools import partial
from typing import Any

import django
import psycopg
from django.conf import settings
from django.db import connection, models, transaction
from psycopg.conninfo import conninfo_to_dict

from tests.consumer.processing.lending.differential import SQL, Actor, Application, Log, Step, compare
from tests.support.bank import Bank


class DjangoActor(Actor):
    """``savepoint`` enters an atomic block, and ``commit`` and ``rollback`` leave all of them."""

    def __init__(self, model: Any, log: Log) -> None:
        self._model, self._log = model, log
        self._blocks: list[transaction.Atomic] = []
        connection.tenant = None  # as in django-tenants

    def perform(self, step: Step) -> object:
        match step.operation:
            case operation if operation in SQL:
                with connection.cursor() as cursor:
                    cursor.execute(step.sql)
                    return cursor.fetchall() if cursor.description else cursor.rowcount
            case "bound_set_config":
                with connection.cursor() as cursor:
                    cursor.execute("SELECT set_config(%s, %s, true)", ["app.tenant", f"t{step.key}"])
            case "savepoint":
                block = transaction.atomic(savepoint=step.key % 5 > 0)
                block.__enter__()
                self._blocks.append(block)
            case "release" if len(self._blocks) > 1:
                self._leave(1, None)
            case "rollback_to" if self._blocks:
                self._leave(1, KeyError())
            case "commit":
                self._leave(len(self._blocks), None)
            case "rollback" if self._blocks and step.key % 2:
                transaction.set_rollback(True)
                self._leave(len(self._blocks), None)
            case "rollback" | "close":
                self._leave(len(self._blocks), KeyError())
                if step.operation == "close" and step.key % 3 == 1:
                    connection.close()
            case "add":
                self._model.objects.get_or_create(id=step.key, actor=step.actor)
            case "save" | "save_duplicate":
                self._model.objects.create(id=step.key, actor=step.actor, code=None if step.operation == "save" else 0)
            case "remember":
                connection.tenant = step.key
                transaction.on_commit(partial(self._on_commit, step.key))
        return None

    def _on_commit(self, key: int) -> None:
        self._log.hooks.append((key, connection.tenant, connection.in_atomic_block))

    def _leave(self, count: int, error: Exception | None) -> None:
        """Leave blocks as nested ``with`` statements would."""
        passed = error
        for _ in range(count):
            try:
                self._blocks.pop().__exit__(error and type(error), error, None)
            except Exception as raised:
                error = raised
        if error is not passed:
            raise error


class DjangoApplication(Application):
    database = "default"

    def __init__(self, url: str, driver: str) -> None:
        options = conninfo_to_dict(url)
        default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        settings.configure(DATABASES={"default": default})
        if driver == "psycopg2":  # Django prefers psycopg 3, which the consumer itself needs
            sys.modules["psycopg"] = None
        importlib.import_module("django.db.backends.postgresql.base")
        sys.modules["psycopg"] = psycopg
        django.setup()
        assert connection.Database.__name__ == driver

        class Item(models.Model):
            id = models.IntegerField(primary_key=True)
            actor = models.IntegerField()
            code = models.IntegerField(null=True)

            class Meta:
                app_label, db_table = "differential", "items"

        self._model = Item

    def actors(self, seed: int, log: Log, session: Any = None) -> list[Actor]:
        return [DjangoActor(self._model, log)]


if __name__ == "__main__":
    url, driver, first, end = sys.argv[1:]
    with Bank(url) as bank:
        compare(bank, DjangoApplication(url, driver), range(int(first), int(end)))
