"""The endpoints and the consumer."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Body, Depends, FastAPI
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlmodel import SQLModel
from sqlmodel.ext.asyncio.session import AsyncSession

from consumer import Consumer, Envelope
from consumer.background import BackgroundServices
from examples.fastapi.services import PLACED, OrderDetails, award_points, place_order

url = make_url(os.environ.get("DATABASE_URL", "postgresql:///shop"))
engine = create_async_engine(url.set(drivername="postgresql+psycopg"))
SessionLocal = async_sessionmaker(engine, class_=AsyncSession, expire_on_commit=False)

loyalty = Consumer("loyalty", database=SessionLocal)


@loyalty.on(PLACED)
async def reward_order(event: Envelope[OrderDetails], session: AsyncSession) -> None:
    await award_points(session, event.payload.customer, event.payload.amount_cents // 100)


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    async with engine.begin() as connection:
        await connection.run_sync(SQLModel.metadata.create_all)  # a real service would use migrations
    async with BackgroundServices(loyalty):
        yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


async def get_session() -> AsyncIterator[AsyncSession]:
    async with SessionLocal() as session:
        yield session


Database = Annotated[AsyncSession, Depends(get_session)]


@app.post("/orders", status_code=204)
async def create_order(order: OrderDetails, session: Database) -> None:
    await place_order(session, order)


@app.post("/customers/{customer}/awards", status_code=204)
async def create_award(customer: str, points: Annotated[int, Body(embed=True)], session: Database) -> None:
    await award_points(session, customer, points)
