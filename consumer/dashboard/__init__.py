"""The web interface of `outbox dashboard`: status pages and operator actions.

The pages delegate to `outbox.operations`, `outbox.doctor` and the `consumer` commands, and have no SQL, Redis commands
or diagnostics of their own. Requires the `dashboard` extra.
"""
