"""Kept copies: tables that `Consumer.keep_copy` keeps equal to recorded tables.

An event, an entry of a snapshot and a row that no snapshot lists all take the same path: each advances its key's
version, and is written unless the copy has something newer. Their order therefore does not matter.

* `definition`: the arguments of `keep_copy`.
* `layout`: the table's columns, and the SQL for their values. `catalog` reads and checks them.
* `versions`, `rows`: the statements on ``entity_versions``, and those on the table. `statements` executes them.
* `changes`: applies events.
* `resync`: compares the copy with a snapshot and corrects it. `pages` fetches the snapshot from the relay.
* `state`: ``consumer_copies``. `planning` decides from it when a worker begins a resync.
* `sources`: the outboxes that publish a topic.
"""
