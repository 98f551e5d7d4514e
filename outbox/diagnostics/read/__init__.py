"""The readers of facts.

- `site`: all the facts of a status, from `outbox`, `ledger`, `redis` and `foreign_streams`.
- `search`, `events`: finding events in the outbox, and reading what each server has of them.
"""
