"""Service functions for endpoints and handlers. Each commits its own work."""

from pydantic import BaseModel, Field
from sqlmodel.ext.asyncio.session import AsyncSession

from examples.fastapi.models import Award, Purchase
from outbox import EventType, record_async


class OrderDetails(BaseModel):
    """The body of a request, and the payload of its event."""

    customer: str = Field(min_length=1, max_length=100)
    amount_cents: int = Field(gt=0, le=1_000_000_00)


PLACED = EventType("orders", "order.placed", OrderDetails)


async def place_order(session: AsyncSession, order: OrderDetails) -> None:
    session.add(Purchase(customer=order.customer, amount_cents=order.amount_cents))
    await record_async(session, PLACED(order, key=order.customer))
    await session.commit()


async def award_points(session: AsyncSession, customer: str, points: int) -> None:
    session.add(Award(customer=customer, points=points))
    await session.commit()
