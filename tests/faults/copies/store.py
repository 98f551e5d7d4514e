"""The consumers that tests run as processes. Release 0.6.0 can import this module, and run `auditor`."""

from sqlalchemy import text

from consumer import Consumer, Order

auditor = Consumer("auditor", topics=["products"], start="earliest")


@auditor.on("product.saved", order=Order.ANY)
def note(event, session):
    session.execute(text("INSERT INTO seen VALUES (:key)"), {"key": event.key})


store = Consumer("store", topics=["products"])
if hasattr(store, "keep_copy"):
    store.keep_copy("prices", topic="products", type="product")
