"""Recover from a restore or failover.

* `checkpoints` and `takeover` detect a restored or copied database.
* `gaps` and `backfill` complete it; `pending_gaps` has the outbox wait meanwhile.
* `lost_events` dead-letters the events that the outbox's database lost.
"""
