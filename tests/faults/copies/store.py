"""The consumer that tests run as a process."""

from consumer import Consumer

store = Consumer("store", topics=["products"])
store.keep_copy("prices", topic="products", type="product")
