"""The commands `outbox`, `consumer` and `outbox_worker`."""
