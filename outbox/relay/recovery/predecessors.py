"""Recognize the streams that an outbox left behind when its database, or its tables, were dropped and recreated.

The evidence is the owner's publisher lease, which names its server and database, and the time of its last renewal.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from typing import Literal

from outbox.errors import SettingsError, StreamUnusable
from outbox.relay.recovery.succession import EXPIRY_SECONDS
from outbox.relay.streams import is_other_outbox
from outbox.store import Connection, Store
from outbox.transport import Router

#: The owner of a stream. It is ``other`` unless it was in a database with this one's name and one of these applies:
#:
#: * ``dropped``: it last published from this run of this PostgreSQL server, which no longer has it.
#: * ``silent``: it has had no relay since this outbox was created, but may still exist on another server.
#: * ``undecided``: the same, but its lease has not expired yet.
Owner = Literal["dropped", "silent", "undecided", "other"]
PREDECESSORS = ("dropped", "silent")


def classify_owners(
    store: Store, connection: Connection, transport: Router, streams: Collection[str]
) -> dict[str, Owner]:
    """Classify the owners of those streams that belong to another outbox."""
    identity = store.epochs.identity(connection)
    owners = transport.owners(sorted(streams))
    foreign = {stream: str(owner) for stream, owner in owners.items() if is_other_outbox(owner, identity)}
    classes = {owner: _classify(store, connection, transport, owner) for owner in set(foreign.values())}
    return {stream: classes[owner] for stream, owner in foreign.items()}


def _classify(store: Store, connection: Connection, transport: Router, owner: str) -> Owner:
    here = store.leases.database(connection)
    now = 0
    lease = None
    with suppress(StreamUnusable):
        now, lease = transport.leases.read(owner)
    if lease is None or lease.name != here.name:
        return "other"
    system, _, oid = lease.origin.partition(":")
    if system == here.origin.partition(":")[0] and store.leases.may_have_another_outbox(connection, oid):
        return "other"
    # The start time identifies the server. Its physical copies share the system identifier.
    if lease.instance.partition(":")[0] == here.instance.partition(":")[0]:
        return "dropped"
    if lease.renewed * 1000 > store.epochs.created_microseconds(connection):
        return "other"
    if now - lease.renewed >= EXPIRY_SECONDS * 1000:
        return "silent"
    return "undecided"


def database_recreated(stream: str) -> SettingsError:
    """Return the error for a stream that belongs to a predecessor."""
    manage = "python manage.py " if "DJANGO_SETTINGS_MODULE" in os.environ else ""
    return SettingsError(
        f"stream {stream} belongs to an earlier database of the same name, so this one cannot publish to it. If that "
        "database is still in use, give this one its own OUTBOX_KEY_PREFIX. If this database replaces it, "
        f"run: {manage}outbox new-epoch"
    )
