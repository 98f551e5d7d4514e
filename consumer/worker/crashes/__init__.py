"""`shared_state` identifies the cause of a crash, `recovery` takes over, and suspects run in `isolation`."""
