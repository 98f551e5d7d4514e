"""The comparisons. Each module describes its method.

``python -m benchmarks`` calls a suite's `run(bench)` once per round. `behavior` compares failure handling instead of
speed, `sharing` compares waits between checkouts, and `copies` compares a kept copy with logical replication and
between checkouts. `declarations` measures an `EventType` and a context. `checkouts`, `lone_event` and `round_trips`
compare a start, a backlog and a light load with another checkout. Each has its own command.
"""
