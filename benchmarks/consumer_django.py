"""The Django group of `benchmarks.consumer`, which runs this module as a process and reads its measurements as JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial

import django
from django.conf import settings
from django.db import connection, models, transaction
from psycopg.conninfo import conninfo_to_dict

from benchmarks.consumer import EVENT_TYPE, LEDGER_RAW, Consume, Stream, Variant, compare, worker
from benchmarks.measure import Bench
from benchmarks.report import serialize
from consumer import Consumer, Envelope
from outbox.cli.commands import tune_gc

Handler = Callable[[Envelope], None]


def main(postgres: str, valkey: str, events: str, round: str) -> None:
    """Measure one round of the group, on the tables that `benchmarks.consumer` has created."""
    _set_up_django(postgres)
    update = _wallet_update()
    variants = [
        Variant("hand-written", partial(_loop, update), "baseline"),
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


@contextmanager
def _loop(update: Handler, bench: Bench, topic: str) -> Iterator[Consume]:
    def apply(event: Envelope) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(LEDGER_RAW, [event.id])
            if cursor.fetchone():
                update(event)

    with closing(Stream(bench, topic)) as stream:
        yield partial(stream.apply_each, apply)


def _worker(update: Handler, bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic], database="default")

    @consumer.on(EVENT_TYPE)
    def credit(event: Envelope) -> None:
        with transaction.atomic():
            update(event)

    return worker(bench, consumer)


if __name__ == "__main__":
    main(*sys.argv[1:])
