"""Run two services for a long time, and check that nothing grows: ``make endurance``.

Each service has a database, two relays and two workers. One of each runs throughout, so that a leak accumulates in it,
and the other is killed repeatedly. Retention is shortened to minutes, so that each cleanup happens many times.
The store's kept copy is resynced regularly, and the schema of its source keeps changing.
Redis is never flushed, because that would hide its growth.

``make endurance ARGS=--sabotage`` shows that each check can fail.
"""
