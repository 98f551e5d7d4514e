"""Kept copies: tables that `Consumer.keep_copy` keeps equal to recorded tables.

An event, an entry of a snapshot and a row that no snapshot lists all take the same path: each advances its key's
version, and is written unless the copy has something newer. Their order therefore does not matter.

* `definition`: the arguments of `keep_copy`.
* `layout`, `columns`: the table, and the SQL for its keys and values. `catalog` reads and checks it, and `cascades`
  the foreign keys to it.
* `payloads`: keeps JSON values exact. `forms`: matches keys that are equal but written differently.
* `versions`, `rows`: the statements on ``entity_versions``, and those on the table. `statements` executes them.
* `changes`: applies events.
* `resync`: runs the steps that compare the copy with a snapshot. `phases` has its state and transitions, `permits`
  its safeguards, and `comparing` the work of one step. `pages` fetches the snapshot, and `listed` remembers its keys.
* `state`: ``consumer_copies``. `planning` decides from it when a worker begins a resync.
* `site`: the consumer's Redis, outboxes and workers.
"""
