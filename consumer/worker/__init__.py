"""Run one consumer: fetch deliveries, have them processed, and acknowledge them.

- `loop`: `Worker`, its main loop and shutdown. `periodic` lists the work that it does at intervals.
- `parts` builds its components, and `connections` the dependencies that `context` shares.
- `deliveries`: owns every delivery, and alone acknowledges, releases or renews it. `renewal` runs the tasks that
  must continue during a handler call. `acknowledgement_delay` lets lone events share an acknowledgement.
- `fetching` adds deliveries, in amounts chosen by `batch_size`, and `running` passes them to the handlers.
- `sources`: the topic, queue or retries that a delivery counts towards.
- `polling`: the one statement that tells whether to check for a pause, retries, dead letters or gaps.
- `subscription`, `maintenance`: streams and consumer groups; ledger partitions and retention.
- `schedule_names`: refuses a schedule whose function may have been renamed.
- `moved_handlers`: refuses a release from before the consumer was split or renamed.
- `outboxes`: finds the outboxes whose streams the subscription reads. `relay_watch` warns if no relay runs.
- `copies`: fills and resyncs kept copies. `order_guard` checks the other handlers of recorded tables.
- `shared_state`, `suspects`: identify the cause of a crash, and run the events that may have caused one in isolation.
- `stops`: keeps the death of a worker that was asked to stop from counting as a crash.
- `key_order`, `pausing`, `crashes`, `restores`, `start_times`: one feature each.
"""

from consumer.worker.loop import Worker

__all__ = ["Worker"]
