"""Test which events an application commits, without a relay or Redis, on PostgreSQL or SQLite.

* `capturing`: `capture` and its result.
* `server`: the connection on which `capture` reads committed events.
* `table_events`: reads the events of recorded tables from the outbox.
* `trackers`: follow each kind of connection through commits, rollbacks and savepoints.
"""

from outbox.testing.capturing import CapturedEvents, capture

__all__ = ["CapturedEvents", "capture"]
