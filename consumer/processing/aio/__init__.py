"""Async handlers.

* `event_loop`, `calls`: the handlers' event loop, and timeouts on it.
* `tasks`, `task_ownership`: the tasks that a handler starts.
"""
