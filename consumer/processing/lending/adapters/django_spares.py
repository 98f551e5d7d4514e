"""The connection of `separate_transaction` on an alias with Django's ``pool`` option.

Handlers can hold the whole pool, so a block that waited for it could deadlock.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

#: psycopg's pool has no checkout that does not wait, and with a timeout of zero it refuses even an idle connection.
_CHECKOUT_SECONDS = 0.001


def use_spare_if_full(wrapper: Any) -> None:
    """Make one of Django's connections open a spare connection instead of waiting for its pool, if it has one."""
    if wrapper.settings_dict["OPTIONS"].get("pool") and (pool := getattr(wrapper, "pool", None)):
        wrapper._connection_pools = {wrapper.alias: _NoWaitPool(pool)}  # hides the class's dictionary


class _NoWaitPool:
    def __init__(self, pool: Any) -> None:
        self._pool = pool

    def getconn(self) -> Any:
        from psycopg_pool import PoolTimeout, TooManyRequests  # optional

        with suppress(PoolTimeout, TooManyRequests):
            return self._pool.getconn(_CHECKOUT_SECONDS)
        spare = self._pool._connect()  # with the pool's class, login, role and time zone
        spare._pool = self  # where Django returns it
        return spare

    def putconn(self, spare: Any) -> None:
        spare._pool = None
        spare.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)
