"""Restored and copied databases.

`checkpoints` and `takeover` detect one; `gaps` and `backfill` complete it; `retention` has the outbox wait meanwhile.
"""
