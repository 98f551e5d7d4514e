"""The oracle's direct calls with SQLAlchemy."""

import asyncio
from contextlib import nullcontext

import addon
import wallets
from login import connect
from service import CODE, OPTIONS, URL
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker


def balance(wallet):
    with connect() as connection:
        return connection.execute("SELECT cents FROM shop_wallet WHERE name = %s", [wallet]).fetchone()[0]


def deposit(request):
    if "async" in CODE:
        asyncio.run(_deposit_async(request))
        return
    with sessionmaker(create_engine(URL, poolclass=NullPool, **OPTIONS)).begin() as session:
        wallets.deposit(lambda: nullcontext(session), request)


async def _deposit_async(request):
    addon.instrument_loop()
    async with async_sessionmaker(create_async_engine(URL, poolclass=NullPool, **OPTIONS)).begin() as session:
        await wallets.deposit_async(lambda: nullcontext(session), request)
