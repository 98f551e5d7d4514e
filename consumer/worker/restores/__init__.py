"""`checkpoints` and `takeover` detect a restored or copied database; `gaps` and `backfill` complete it."""
