"""The Django producer of the ``writer`` suite: ``python -m benchmarks.workload.producer_django COUNT``.

Each transaction has one UPDATE, and stores one event in one of several ways. The ways alternate after every
transaction, and each runs COUNT times. Prints the median seconds of each as JSON.
"""

from __future__ import annotations

import json
import os
import random
import statistics
import sys
import time
import uuid
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

from django.core.management import call_command
from django.db import connection, models, transaction

from benchmarks.workload import service_django, wallet
from outbox import Event, record

_HAS_PEER = find_spec("reliable_outbox") is not None
_PEER_SETTINGS = {
    "INSTALLED_APPS": ["reliable_outbox"],
    "RELIABLE_OUTBOX": {
        "DESTINATIONS": {
            "default": {
                "BACKEND": "reliable_outbox.destinations.redis.RedisStreamDestination",
                "OPTIONS": {"url": os.environ["REDIS_URL"], "stream": "payments"},
            }
        }
    },
}
service_django.set_up(**(_PEER_SETTINGS if _HAS_PEER else {}))

_TYPE = "payment.received"
_PAYLOAD = {"amount": wallet.AMOUNT, "note": "x" * 160}
_INSERT = "INSERT INTO plain_event (event_id, type, key, payload) VALUES (%s, %s, %s, %s::jsonb)"
_WARMUP_TRANSACTIONS = 20


class PlainEvent(models.Model):
    """A minimal outbox table, whose only index is its primary key."""

    id: Any = models.BigAutoField(primary_key=True)
    event_id: Any = models.UUIDField(default=uuid.uuid4)
    type: Any = models.TextField()
    key: Any = models.TextField()
    payload: Any = models.JSONField()

    class Meta:
        app_label = "benchmarks"
        db_table = "plain_event"


def _insert(key: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(_INSERT, (uuid.uuid4(), _TYPE, key, json.dumps(_PAYLOAD)))


def _create(key: str) -> None:
    PlainEvent(type=_TYPE, key=key, payload=_PAYLOAD).save()


def _record(key: str) -> None:
    record(connection, Event(topic="payments", type=_TYPE, key=key, payload=_PAYLOAD))


def _ways() -> dict[str, Callable[[str], object]]:
    """Create the tables, and return the ways to store an event by their names in the suite."""
    with connection.schema_editor() as editor:
        editor.create_model(PlainEvent)
    ways: dict[str, Callable[[str], object]] = {
        "no event": lambda key: None,
        "plain INSERT": _insert,
        "ORM insert": _create,
        "`record`": _record,
    }
    if _HAS_PEER:
        from reliable_outbox import publish

        call_command("migrate", verbosity=0)
        ways["django-reliable-outbox"] = lambda key: publish(_TYPE, {"wallet": key, **_PAYLOAD})
    return ways


def main() -> None:
    ways = _ways()
    durations: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(_WARMUP_TRANSACTIONS + int(sys.argv[1])):
        key = f"wallet-{number % wallet.WALLETS}"
        for name in random.sample(list(ways), len(ways)):
            started = time.perf_counter()
            with transaction.atomic():
                service_django.credit(key, wallet.AMOUNT)
                ways[name](key)
            durations[name].append(time.perf_counter() - started)
    print(json.dumps({name: statistics.median(each[_WARMUP_TRANSACTIONS:]) for name, each in durations.items()}))


if __name__ == "__main__":
    main()
