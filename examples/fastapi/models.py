"""The service's tables."""

from sqlmodel import Field, SQLModel


class Purchase(SQLModel, table=True):
    """A customer's order."""

    id: int | None = Field(default=None, primary_key=True)
    customer: str
    amount_cents: int


class Award(SQLModel, table=True):
    """Loyalty points given to a customer."""

    id: int | None = Field(default=None, primary_key=True)
    customer: str
    points: int
