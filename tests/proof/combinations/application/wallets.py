"""A deposit with SQLAlchemy."""

import asyncio
from contextlib import suppress

import addon
import progress
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

_BALANCE = text("SELECT cents FROM shop_wallet WHERE name = :wallet")
_ADD_ENTRY = text("INSERT INTO shop_entry (wallet, cents) VALUES (:wallet, :cents)")


def deposit(open_session, request):
    with open_session() as session:
        _credit(session, request)
    with open_session() as session:
        session.execute(_ADD_ENTRY, request)
    if addon.is_active():
        progress.mark(request, "active")
    progress.notify(request)


async def deposit_async(open_session, request):
    async def add_entry():
        """If this task outlives a failed attempt, it writes during the next one."""
        while not progress.count(request, "written"):
            await asyncio.sleep(0.01)
        async with open_session() as session:
            await session.execute(_ADD_ENTRY, request)
        if addon.is_active():
            progress.mark(request, "active")

    async with open_session() as session:
        await session.run_sync(_credit, request)
    await asyncio.gather(add_entry(), asyncio.to_thread(progress.notify, request))


def _credit(session, request):
    total = session.scalar(_BALANCE, request) + request["cents"]
    session.execute(text("UPDATE shop_wallet SET cents = :total WHERE name = :wallet"), {**request, "total": total})
    with suppress(IntegrityError), session.begin_nested():
        session.execute(text("INSERT INTO shop_wallet VALUES (:wallet, 0)"), request)
