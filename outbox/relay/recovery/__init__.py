"""What the relay does when Redis or a database has lost data, or has been copied.

* `catch_up`: republishing to streams that are behind.
* `losses`: announcing that Redis has lost data.
* `backfill`, `backfill_range`: republishing to one consumer at its request.
* `replay_writer`: appending the events of a backfill or a replay.
* `lost_events`: reporting the events that a failover or restore has lost.
* `lease`, `succession`: refusing relays on copies of the database.
* `predecessors`: recognizing the streams of a database that was dropped and recreated.
"""
