"""Run the handlers of fetched deliveries.

- `serial`: in the worker's own thread.
- `concurrent`: with ``--concurrency``, in a `pool` of `threads` and tasks, in the order that `waiting` allows
  and with the `parallelism` that the handlers can use.
- `base`, `progress`, `slow_handlers`: their interface, and what both do with outcomes and running calls.
- `listing`: reports the worker, its running calls and its handler statistics to the dashboard.
"""
