"""The consumer of the ``copies`` benchmark, as the manual teaches it."""

from benchmarks.workload import service
from consumer import Consumer

store = Consumer("store", topics=["products"], database=service.engine)
store.keep_copy("products", topic="products", type="product")
