"""Shell completion (`--install-completion`) for names stored in the database.

Completion must never hang or print an error, so it offers nothing on failure or after one second. Names containing
shell metacharacters are omitted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from threading import Thread
from typing import TYPE_CHECKING

from outbox.cli.options import consumer_schema_name, outbox_schema_name
from outbox.envelope import TOPIC_PATTERN, is_queue
from outbox.settings import check_schema

if TYPE_CHECKING:
    from outbox.store import Connection, Store

_SECONDS = 1.0


def _completing(names: Callable[[Store, Connection], Iterable[str]]) -> Callable[[str], list[str]]:
    def complete(incomplete: str) -> list[str]:
        # Imported before the time limit starts.
        from outbox.postgres import connections
        from outbox.settings import database_url_from_environment
        from outbox.store import Store

        found: list[str] = []

        def query() -> None:
            with suppress(Exception):
                schema = check_schema(outbox_schema_name(None))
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
    from outbox.extension import consumer_extension

    schema = consumer_schema_name()
    return [consumer for consumer, _, _ in consumer_extension().subscriptions(connection, schema) or ()]


def _topics(store: Store, connection: Connection) -> Iterable[str]:
    from outbox.transport import topic_of

    return [topic_of(head.stream) for head in store.batches.heads(connection)]


def _queues(store: Store, connection: Connection) -> Iterable[str]:
    from outbox.transport import queue_of

    return [queue_of(head.stream) for head in store.batches.heads(connection) if is_queue(head.stream)]


topics = _completing(_topics)
queues = _completing(_queues)
groups = _completing(lambda store, connection: [group.name for group in store.groups.all(connection)])
consumers = _completing(_consumers)
