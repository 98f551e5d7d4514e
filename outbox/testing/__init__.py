"""Test which events an application commits, without a relay or Redis, on PostgreSQL or SQLite.

* `capturing`: `capture` and its result.
* `table_events`: reads the events of recorded tables from the outbox.
* `trackers`: follow each kind of connection through commits, rollbacks and savepoints.
"""

from outbox.testing.capturing import CapturedEvents, capture

__all__ = ["CapturedEvents", "capture"]
