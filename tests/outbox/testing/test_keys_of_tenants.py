"""In a test on SQLite, `first_time` treats tenants as it does on PostgreSQL."""

from contextlib import nullcontext

import pytest

from consumer import first_time, first_time_async
from outbox import context
from outbox.errors import InvalidKey
from outbox.testing import capture
from tests.support.drivers import SQLITE, run_on


@pytest.mark.parametrize("block", [capture, nullcontext], ids=["captured", "plain"])
@pytest.mark.parametrize("kind", SQLITE)
def test_key_of_another_tenant_is_refused(kind, block):
    async def scenario(doing):
        async def first(key, tenant):
            with context.bind(tenant=tenant):
                if doing.is_async:
                    return await first_time_async(doing.handle, "invoices", key)
                return first_time(doing.handle, "invoices", key)

        assert [await first("own", tenant) for tenant in ("acme", "acme", None)] == [True, False, False]
        assert [await first("shared", tenant) for tenant in (None, "acme", "globex")] == [True, False, False]
        with pytest.raises(InvalidKey):
            await first("own", "globex")
        await doing.rollback()
        assert await first("own", "globex")

    with block():
        run_on(kind, "sqlite://", scenario)
