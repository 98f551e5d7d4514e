"""Run the handlers of fetched deliveries.

- `serial`: in the worker's own thread.
- `concurrent`: with ``--concurrency``, in a `pool` of `threads` and tasks, in the order that `waiting` allows
  and with the `parallelism` that the handlers can use.
- `base`, `progress`: their interface, and what both do with outcomes.
- `calls`: the table of running calls, and the log of slow ones.
- `listing`: reports the worker, its running calls and its handler statistics to the dashboard.
"""
