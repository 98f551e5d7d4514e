"""Test which events an application commits, without a relay or Redis, on PostgreSQL or SQLite.

* `capturing`: `capture` and its result.
* `trackers`: follow each kind of connection through commits, rollbacks and savepoints.
"""

from outbox.testing.capturing import CapturedEvents, capture

__all__ = ["CapturedEvents", "capture"]
