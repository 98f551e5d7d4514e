"""A deposit with Django."""

import re
from contextlib import contextmanager, suppress

import addon
import log_table
import progress
from django.db import DatabaseError, connection, transaction

from shop.models import Entry, Wallet


def deposit(request):
    name = request["wallet"]
    is_active = _django_addon_is_active(name)  # cacheops bypasses its cache after a write
    with audited(deposit=request["number"]), transaction.atomic():
        wallet = Wallet.objects.get(name=name)
        wallet.cents += request["cents"]
        wallet.save()
        with suppress(DatabaseError), transaction.atomic():
            Wallet.objects.create(name=name, cents=0)
        transaction.on_commit(lambda: progress.mark(request, "receipt"))
    Entry.objects.create(wallet=name, cents=request["cents"])
    if request["number"] == 1:  # a cache must not publish this read; in the next deposit, the reader fills the cache
        Wallet.objects.get(name=name)
    if is_active or addon.is_active():
        progress.mark(request, "active")
    progress.notify(request)


@contextmanager
def audited(**metadata):
    """With pghistory, enter the contexts in which it and pgtrigger put their own SQL before each statement."""
    if addon.NAME != "pghistory":
        yield
        return
    import pghistory
    import pgtrigger

    with pghistory.context(**metadata), pgtrigger.ignore("shop.Wallet:protect"):
        yield


def _django_addon_is_active(name):
    if addon.NAME in ("cachalot", "cacheops"):
        return _is_cached(name)
    if addon.NAME == "pghistory":  # the oracle checks the history
        return _is_protected(name)
    return False


def _store_log(row):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(log_table.COUNT)
        cursor.execute(re.sub(r":\w+", "%s", log_table.INSERT), list(row.values()))


if addon.NAME == "logs":
    log_table.install(_store_log)


def _is_cached(name):
    statements = []

    def log(execute, statement, *arguments):
        statements.append(statement)
        return execute(statement, *arguments)

    Wallet.objects.get(name=name)
    with connection.execute_wrapper(log):
        Wallet.objects.get(name=name)
    return not statements


def _is_protected(name):
    try:
        with transaction.atomic():
            Wallet.objects.filter(name=name).update(name=name)
    except DatabaseError as error:
        return "pgtrigger" in str(error)
    return False
