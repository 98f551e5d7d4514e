"""Privileges on the consumer's tables. `outbox.postgres.roles` generates the script."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from consumer.ledger.cloning import PAGED, SMALL
from outbox.postgres.roles import Privileges, Role, merge_privileges

#: Privileges for consuming, excluding those that handlers need on application tables.
CONSUMING: Final[Privileges] = {
    "consumer_schema_version": "SELECT",
    "processed_messages": "SELECT, INSERT, UPDATE, DELETE",
    "entity_versions": "SELECT, INSERT, UPDATE",
    "message_failures": "SELECT, INSERT, UPDATE, DELETE",
    "dead_letters": "SELECT, INSERT",
    "consumer_retention": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_checkpoints": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_positions": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_gaps": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_pauses": "SELECT",
    "consumer_key_backlog": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_workers": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_lanes": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_outboxes": "SELECT, INSERT, UPDATE",
    "consumer_schedules": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_unique_calls": "SELECT, INSERT, UPDATE, DELETE",
    "consumer_copies": "SELECT, INSERT, UPDATE, DELETE",
}
#: The part of those that is used in a handler's transaction, and so by the application's role with ``database=``.
HANDLING: Final[Privileges] = {
    "processed_messages": "SELECT, INSERT, UPDATE",
    **{
        table: CONSUMING[table]
        for table in ("entity_versions", "message_failures", "dead_letters", "consumer_key_backlog")
    },
}
#: What the application's role needs in addition if the consumer keeps a copy.
COPYING: Final[Privileges] = {"consumer_copies": "SELECT, UPDATE"}
#: Additional privileges for retention cleanup.
MAINTENANCE: Final[Privileges] = {
    "processed_messages_default": "SELECT, UPDATE, DELETE",
    "entity_versions": "DELETE",
    "failure_history": "SELECT, UPDATE, DELETE",
}
DEAD_LETTERS: Final[Privileges] = {"dead_letters": "UPDATE, DELETE"}  # to expire them, and for lost events
#: Requeuing or discarding a dead letter moves it to the history.
_REMOVING: Final[Privileges] = {**DEAD_LETTERS, "failure_history": "INSERT"}

_READING: Final[Privileges] = dict.fromkeys((*CONSUMING, *MAINTENANCE), "SELECT")
#: Requeue, discard, retry, give up, cancel, forget, repair, pause, resume and run now. Locking a row requires UPDATE.
_OPERATING: Final[Privileges] = {
    "processed_messages": "INSERT, UPDATE, DELETE",
    "message_failures": "INSERT, UPDATE, DELETE",
    **merge_privileges(_REMOVING, {"dead_letters": "INSERT"}),
    "entity_versions": "UPDATE",
    "consumer_retention": "DELETE",
    "consumer_copies": "DELETE",
    "consumer_checkpoints": "INSERT, UPDATE, DELETE",
    "consumer_positions": "INSERT, UPDATE, DELETE",
    "consumer_gaps": "INSERT, UPDATE, DELETE",
    "consumer_pauses": "INSERT, DELETE",
    "consumer_outboxes": "UPDATE",
    "consumer_schedules": "UPDATE",
}
#: `consumer clone` copies rows, and deletes those of an interrupted attempt.
_CLONING: Final[Privileges] = {
    **dict.fromkeys((*SMALL, *PAGED), "INSERT, DELETE"),
    "consumer_pauses": "UPDATE",
}

#: Roles by name suffix. The relay's role reads ledger retention to compare it with its own.
ROLES: Final[Mapping[str, Role]] = {
    "consumer": Role(
        "runs `consumer run`",
        merge_privileges(CONSUMING, merge_privileges(MAINTENANCE, _REMOVING)),
        owns="processed_messages",
    ),
    "relay": Role("reads the ledger's retention", {"consumer_retention": "SELECT"}),
    "operator": Role(
        "requeues and discards dead letters, cancels jobs",
        merge_privileges(_READING, merge_privileges(_OPERATING, _CLONING)),
    ),
    "monitor": Role("has read-only access, including payloads", _READING),
}
