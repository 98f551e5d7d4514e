"""The comparisons. Each module describes its method.

``python -m benchmarks`` calls a suite's `run(bench)` once per round. `behavior` compares failure handling instead of
speed, and `sharing` compares waits between checkouts. Each has its own command.
"""
