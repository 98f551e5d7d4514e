"""Run Django's ORM on a given connection. Aliases of the consumer's database join a handler's transaction anyway."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from consumer.ledger.session import set_local
from consumer.processing.own.django_orm import AliasConfig, DjangoScope, current_scope
from outbox.errors import HandlerMisuse


@contextmanager
def orm_on(connection: psycopg.Connection[Any], using: str = "default") -> Iterator[None]:
    """Within the block, Django's ORM uses `connection` and its transaction in this thread.

    ``transaction.atomic()`` creates savepoints. PostgreSQL errors are Django's inside the block, and leave it as
    psycopg's.

    Args:
        connection: The connection that a handler with ``raw=True`` receives.
        using: An alias in ``DATABASES``. Only its options are used; the database is that of `connection`.

    Raises:
        HandlerMisuse: The block continued after Django marked the transaction for rollback, or it used
            ``transaction.on_commit`` on a connection that is neither a handler's nor Django's own.
        SettingsError: The alias does not use PostgreSQL with psycopg 3.
    """
    from django.db import Error, connections

    outer = current_scope.get()
    if outer and outer.raw is not connection:
        outer = None
    if outer and outer.outer_blocks:
        outer.outer_blocks.enter([using])
    scope = DjangoScope(connection, {using: AliasConfig()})
    zone = connection.info.parameter_status("TimeZone")
    try:
        with nullcontext() if outer and outer.aliases.get(using) else scope:
            yield
    except Error as error:
        if isinstance(error.__cause__, psycopg.Error):
            raise error.__cause__ from None
        raise
    finally:
        info = connection.info
        if zone and info.transaction_status == TransactionStatus.INTRANS and info.parameter_status("TimeZone") != zone:
            set_local(connection, TimeZone=zone)
    for callback in scope.callbacks:
        if outer:
            outer.callbacks.append(callback)
        elif connections[using].connection is connection:  # a TestCase that calls the handler directly
            connections[using].on_commit(callback)
        else:
            raise HandlerMisuse("transaction.on_commit within orm_on requires a handler's connection or Django's own")
