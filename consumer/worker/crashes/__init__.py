"""Take over from crashed workers.

- Under a supervisor, `shared_state` identifies the cause of a crash, and the replacement runs `recovery`.
- Otherwise `peers` detects the death, and `expiry` frees the dead worker's work.
- Suspects run in `isolation`.
"""
