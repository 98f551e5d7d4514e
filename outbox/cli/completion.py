"""Shell completion (`--install-completion`) for names stored in the database.

Completion must never hang or print an error, so it offers nothing on failure or after one second. Names containing
shell metacharacters are omitted.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from threading import Thread

from outbox.envelope import TOPIC_PATTERN, is_queue
from outbox.extension import consumer_extension
from outbox.postgres import connections
from outbox.settings import check_schema, database_url_from_environment
from outbox.store import Connection, Store
from outbox.transport import queue_of, topic_of

_SECONDS = 1.0


def _completing(names: Callable[[Store, Connection], Iterable[str]]) -> Callable[[str], list[str]]:
    def complete(incomplete: str) -> list[str]:
        found: list[str] = []

        def query() -> None:
            with suppress(Exception):
                schema = check_schema(os.environ.get("OUTBOX_SCHEMA") or "public")
                with connections.connect(
                    database_url_from_environment(), "outbox completion", autocommit=True
                ) as connection:
                    found.extend(names(Store(schema), connection))

        thread = Thread(target=query, daemon=True)
        thread.start()
        thread.join(_SECONDS)
        return sorted({name for name in found if name.startswith(incomplete) and re.fullmatch(TOPIC_PATTERN, name)})

    return complete


def _consumers(_store: Store, connection: Connection) -> Iterable[str]:
    schema = check_schema(os.environ.get("CONSUMER_SCHEMA") or "public")
    return [consumer for consumer, _, _ in consumer_extension().subscriptions(connection, schema) or ()]


topics = _completing(lambda store, connection: [topic_of(head.stream) for head in store.batches.heads(connection)])
queues = _completing(
    lambda store, connection: [
        queue_of(head.stream) for head in store.batches.heads(connection) if is_queue(head.stream)
    ]
)
groups = _completing(lambda store, connection: [group.name for group in store.groups.all(connection)])
consumers = _completing(_consumers)
