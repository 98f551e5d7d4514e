"""Fail three outboxes of one topic independently, on Redis Cluster: ``make soak-shards SECONDS=600``.

Each outbox has its own PostgreSQL server and relay. An `Order.KEY` consumer on a fourth server reads them all, while
its workers are killed and Redis loses nodes and data. It also keeps one copy of a table that each outbox records.
"""
