"""Diagnostics, which only read: the status, the problems and the trace.

- `read` does all the I/O, through `connections`, and returns `facts`.
- `judge` turns them into `models` and `findings`.
- `monitoring` and `trace` are the entry points that combine the two.
- `rates` and `cache` serve the metrics and the live views.
"""
