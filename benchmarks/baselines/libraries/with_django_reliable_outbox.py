"""django-reliable-outbox adapter, using its Redis stream destination.

The library provides `inbox.claim` but no stream consumer. This consumer reads as the redis-py documentation describes,
and claims and applies each event in one transaction.

Tuned: eight workers, because its README reports that concurrent workers (1 to 16) benefit from group commit.
"""

from __future__ import annotations

import json
import os
import signal
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import redis
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction

from benchmarks.workload import service_django, wallet
from benchmarks.workload.cli import TUNED, Event, main, received

_STREAM, _GROUP = "payments", "wallet"
_THREADS = 8 if TUNED else 1
service_django.set_up(
    INSTALLED_APPS=["reliable_outbox"],
    RELIABLE_OUTBOX={
        "DESTINATIONS": {
            "default": {
                "BACKEND": "reliable_outbox.destinations.redis.RedisStreamDestination",
                "OPTIONS": {"url": os.environ["REDIS_URL"], "stream": _STREAM},
            }
        },
        **({"BATCH_SIZE": 100} if TUNED else {}),
    },
)

from reliable_outbox import inbox, publish  # noqa: E402  # its models need the settings


def setup() -> None:
    call_command("migrate", verbosity=0)
    with connection.cursor():
        wallet.reset_wallets(connection.connection)
    redis.Redis.from_url(os.environ["REDIS_URL"]).xgroup_create(_STREAM, _GROUP, "0", mkstream=True)


def record(chunks: Iterable[list[Event]], before_commit: Callable[[], None]) -> None:
    for events in chunks:
        with transaction.atomic():
            for event in events:
                publish("payment.received", {"wallet": event.wallet, **event.payload})
            before_commit()


def relay() -> None:
    call_command("outbox_worker", concurrency=_THREADS)


def consume() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    threads = [threading.Thread(target=_consume, args=(f"{os.getpid()}-{n}", stop)) for n in range(_THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _consume(name: str, stop: threading.Event) -> None:
    client = redis.Redis.from_url(os.environ["REDIS_URL"], protocol=2)
    while not stop.is_set():
        for _, entries in client.xreadgroup(_GROUP, name, {_STREAM: ">"}, count=10, block=1000) or _claim_idle(
            client, name
        ):
            for entry, fields in entries:
                with suppress(DatabaseError):  # the entry stays pending and is reclaimed later
                    _credit(fields)
                    client.xack(_STREAM, _GROUP, entry)


def _claim_idle(client: redis.Redis, name: str) -> list[Any]:
    """Claim entries that have been pending for a minute."""
    return [(_STREAM, client.xautoclaim(_STREAM, _GROUP, name, 60_000, count=10)[1])]


def _credit(fields: dict[bytes, bytes]) -> None:
    payload: dict[str, Any] = json.loads(fields[b"payload"])
    received(payload)
    with transaction.atomic():
        if inbox.claim(fields[b"message_id"].decode(), consumer=_GROUP):
            service_django.credit(payload["wallet"], payload["amount"])


if __name__ == "__main__":
    main(setup=setup, record=record, relay=relay, consume=consume)
