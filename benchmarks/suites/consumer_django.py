"""The Django group of the ``consumer`` suite, which runs this module as a process and reads its JSON output."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from functools import partial

import django
from django.conf import settings
from django.db import models, transaction
from psycopg.conninfo import conninfo_to_dict

from benchmarks.baselines.hand_written.consumer_django import django_loop
from benchmarks.harness.measure import Bench
from benchmarks.reporting.report import serialize
from benchmarks.suites.consumer import EVENT_TYPE, Variant, compare, worker
from benchmarks.workload.handlers import Consume
from consumer import Consumer, Envelope, Order
from outbox.cli.commands import tune_gc

Handler = Callable[[Envelope], None]


def main(postgres: str, valkey: str, events: str, round: str) -> None:
    """Measure one round of the group, on the tables that `benchmarks.suites.consumer` has created."""
    _set_up_django(postgres)
    update = _wallet_update()
    variants = [
        Variant("hand-written", partial(django_loop, update), "baseline"),
        Variant("`database=`", partial(_worker, update)),
    ]
    tune_gc()
    with closing(Bench(postgres, valkey, int(events), round=int(round))) as bench:
        compare(bench, "Django", variants)
    print(json.dumps([serialize(measurement) for measurement in bench.measurements]))


def _set_up_django(url: str) -> None:
    """The connection is persistent, like the pooled connections of the other groups."""
    options = conninfo_to_dict(url)
    name = options.pop("dbname")
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": options, "CONN_MAX_AGE": None}
    settings.configure(DATABASES={"default": database})
    django.setup()


def _wallet_update() -> Handler:
    """Return a function that executes the UPDATE. Its model can be defined only after Django is set up."""

    class Wallet(models.Model):
        id = models.TextField(primary_key=True)
        balance = models.BigIntegerField()

        class Meta:
            app_label = "benchmarks"
            db_table = "wallet"

    def update(event: Envelope) -> None:
        Wallet.objects.filter(id=event.key).update(balance=models.F("balance") + event.payload["amount_halala"])

    return update


def _worker(update: Handler, bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic], database="default")

    @consumer.on(EVENT_TYPE, order=Order.ANY)
    def credit(event: Envelope) -> None:
        with transaction.atomic():
            update(event)

    return worker(bench, consumer)


if __name__ == "__main__":
    main(*sys.argv[1:])
