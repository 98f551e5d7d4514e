"""Faults in which a peer stays connected and does not answer. All soak tests inject them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from outbox.embedded import PostgresServer
from tests.faults.soak.network import Fault, freeze
from tests.faults.soak.servers import Servers
from tests.support.proxy import Proxy

#: Seconds of a freeze that no timeout detects, and of those that outlast a client's timeout and retries.
BRIEF_SECONDS, REDIS_SECONDS, POSTGRES_SECONDS = 1.0, 8.0, 35.0
REDIS_FROZEN, REDIS_REPLACED, REDIS_DEAF = "Redis frozen", "Redis frozen and replaced", "Redis deaf"
POSTGRES_FROZEN, POSTGRES_DEAF = "PostgreSQL frozen", "PostgreSQL deaf"
#: The hangs that last until a timeout. Runs ration them, and most short tests omit them.
SLOW = (REDIS_FROZEN, REDIS_REPLACED, REDIS_DEAF, POSTGRES_FROZEN, POSTGRES_DEAF)


def hang_faults(
    servers: Servers, database: Callable[[], PostgresServer], proxy: Proxy, wait_for_recovery: Callable[[], None]
) -> dict[str, Fault]:
    """Return the hangs by their tally key.

    Args:
        database: Returns the current primary.
        proxy: Carries the PostgreSQL connections of relays and workers, and no others.
        wait_for_recovery: Waits until new events are processed. Otherwise, the next fault that kills a process or cuts
            its connections would conceal that it never replaces a deaf one.
    """

    def deafen(fault: Callable[[], object]) -> None:
        wait_for_recovery()  # so that there are connections to deafen
        fault()
        wait_for_recovery()

    return {
        "Redis frozen briefly": partial(servers.freeze, BRIEF_SECONDS),
        REDIS_FROZEN: partial(servers.freeze, REDIS_SECONDS),
        REDIS_REPLACED: partial(servers.freeze_and_replace, REDIS_SECONDS),
        REDIS_DEAF: partial(deafen, servers.deafen),
        "PostgreSQL frozen briefly": lambda: freeze(database(), BRIEF_SECONDS),
        POSTGRES_FROZEN: lambda: freeze(database(), POSTGRES_SECONDS),
        POSTGRES_DEAF: partial(deafen, proxy.deafen),
    }
