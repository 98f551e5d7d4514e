"""Redis code shared by streams and queues.

* `connect`, `servers`, `cluster`: connections, error translation and cluster routing.
* `reads`: blocking reads that span hash slots.
* `relayed`: the base class of both transports. `pieces` splits oversized batches, and `durability` builds the waits.
* `scripts`, `replies`: script execution and reply parsing.
* `rare_keys`: polling keys that seldom exist, with one command for all streams.
* `usage`: the memory usage of servers, streams and queues.
* `lease`: the publisher lease.
* `outboxes`: the registry of named outboxes and of recorded tables.
* `checkpoints`, `backfill`: consumers' checkpoints and their requests for old events.
* `snapshots`: kept copies' requests for the rows of recorded tables.
* `acl`: least-privilege users.
"""
