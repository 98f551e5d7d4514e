"""Run the handlers of fetched deliveries.

- `serial`: in the worker's own thread.
- `dispatcher`: with ``--concurrency``, in a `pool` of `threads` and tasks, in the order that `waiting` allows.
- `settlement`, `progress`, `slow_handlers`: what both do with outcomes and running calls.
"""
