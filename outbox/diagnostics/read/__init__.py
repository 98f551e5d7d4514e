"""The readers of facts.

- `site`: all the facts of a status, from `outbox`, `ledger`, `redis` and `foreign_streams`.
- `topic_backlog`: the backlog of one topic, which is cheap enough for ``record-rows`` to poll.
- `search`, `events`: finding events in the outbox, and reading what each server has of them.
"""
