"""Run one consumer: fetch deliveries, have them processed, and acknowledge them.

- `loop`: `Worker`, its main loop and shutdown. `connections` creates the dependencies that `context` shares.
- `subscription`: streams, consumer groups and checks against the relay's settings.
- `fetcher`: alternates between `reader` (with `prefetch`), `reclaim` and `retries`, subject to `limits`.
- `held`, `claims`, `leases`: ownership, renewal, acknowledgement and release of deliveries.
- `checkpoints`, `takeover`: detect a restored or copied database.
- `gaps`, `backfill`: request the events that the database may lack.
- `background`: periodic tasks that continue during a handler call.
- `groups` or `concurrent`: runs handlers in the worker's thread, or several at once. Both end in `settlement`.
- `batch_size`, `progress`: sizing and reporting of each group of deliveries.
- `lanes`, `sequencer`, `deferred`: one reader per lane, and deliveries in stream order, for `Order.KEY`.
- `slow_handlers`: logs slow handler calls.
- `shared_state`, `crash_recovery`: identify the cause of a crash and recover its deliveries.
- `isolation`: one suspected poison message at a time per process.
- `pause`: polls for an operator's pause.
- `status_report`: the consumer's report for `outbox status`.
- `maintenance`: ledger partitions, retention and stream cleanup.
"""

from consumer.worker.loop import Worker

__all__ = ["Worker"]
