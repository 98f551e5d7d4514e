"""The comparisons. Each module describes its method.

``python -m benchmarks`` calls a suite's `run(bench)` once per round. `behavior` compares failure handling instead of
speed, `sharing` compares waits between checkouts, and `copies` compares a kept copy with logical replication and
between checkouts. `declarations` measures an `EventType` and a context.
Each has its own command.
"""
