"""The Django baseline of the ``consumer`` suite. It is separate so that the other groups do not import Django."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial

from django.db import connection, transaction

from benchmarks.baselines.hand_written.consumer import LEDGER_RAW, Stream
from benchmarks.harness.measure import Bench
from benchmarks.workload.handlers import Consume
from consumer import Envelope


@contextmanager
def django_loop(update: Callable[[Envelope], None], bench: Bench, topic: str) -> Iterator[Consume]:
    def apply(event: Envelope) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(LEDGER_RAW, [event.id])
            if cursor.fetchone():
                update(event)

    with closing(Stream(bench, topic)) as stream:
        yield partial(stream.apply_each, apply)
