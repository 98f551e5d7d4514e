"""Take over from crashed workers.

Under a supervisor, the replacement runs `recovery`. Otherwise `peers` detects the death, and `expiry` frees the work.
"""
