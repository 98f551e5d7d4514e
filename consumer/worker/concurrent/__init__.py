"""Run several handlers at once from one reader (``--concurrency``).

- `dispatcher`: the worker's own thread, which fetches deliveries and acknowledges the finished ones.
- `backlog`: decides which of the fetched deliveries may start.
- `pool`: runs them in threads, or as tasks on the event loop.
- `threads`: the handler threads.
"""
