"""Create the services' databases, place orders and show the result. SERVER is PostgreSQL's URL without a database."""

import os
from datetime import timedelta

import typer
from sqlalchemy import Engine, create_engine, select
from sqlalchemy.orm import Session

from examples.orders import orders, payments, stock
from outbox.migrate import migrate

PRICE_CENTS = 300

app = typer.Typer(help=__doc__, add_completion=False)


def engine(database: str) -> Engine:
    return create_engine(f"{os.environ['SERVER']}/{database}")


@app.command()
def create() -> None:
    """Create each service's database with its own tables and the library's, and stock ten packs of tea."""
    for name, service in {"orders": orders, "stock": stock, "payments": payments}.items():
        with engine("postgres").execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            connection.exec_driver_sql(f"CREATE DATABASE {name}")
        with engine(name).begin() as connection:
            service.Base.metadata.create_all(connection)
            migrate(connection)
    with Session(engine("stock")) as session, session.begin():
        session.add(stock.Product(id="tea", available=10))


@app.command()
def place(order_id: str, quantity: int = 1, card: str = "valid", pay_within_seconds: int = 900) -> None:
    """Order tea."""
    order = orders.Order(
        id=order_id, product="tea", quantity=quantity, card_token=card, amount_cents=quantity * PRICE_CENTS
    )
    with Session(engine("orders")) as session, session.begin():
        orders.place(session, order, timedelta(seconds=pay_within_seconds))


@app.command()
def show() -> None:
    """Print the orders, the stock and the payments."""
    with Session(engine("orders")) as session:
        for order in session.scalars(select(orders.Order).order_by(orders.Order.id)):
            reason = f" ({order.reason})" if order.reason else ""
            print(f"order {order.id}: {order.status}{reason}")
    with Session(engine("stock")) as session:
        for product in session.scalars(select(stock.Product)):
            print(f"stock of {product.id}: {product.available}")
    with Session(engine("payments")) as session:
        for payment in session.scalars(select(payments.Payment).order_by(payments.Payment.order_id)):
            refunded = ", refunded" if payment.refunded else ""
            print(f"payment for {payment.order_id}: {payment.amount_cents} cents{refunded}")


app()
