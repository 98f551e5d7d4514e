"""The relay seals outbox batches in PostgreSQL and publishes them to their streams.

Both steps tolerate a crash between any two statements. Any number of relays may run: one that loses the race for a
batch number stands by and retries later.

* `loop`: `Relay`, which runs the other components in order.
* `sealer`, `publisher`: sealing and publishing new events.
* `sleep`: the pause between iterations, and waking at commit.
* `epochs`, `recovery`: republishing, failovers, restores, moves and copies.
* `registration`: the outbox's name, and its entries in the registry.
* `snapshots`: describing recorded tables, and serving their rows to kept copies.
* `backpressure`, `memory_limits`: pausing and resuming streams.
* `inspection`, `trimming`: checking markers, recording group progress and trimming streams.
* `delayed_events`, `ready_events`: finding and releasing the delayed events that are due.
* `delayed_jobs`: keeping long-delayed jobs outside the outbox.
* `maintenance`, `retention`: creating partitions and removing expired events.
* `pending_gaps`: tracking the gaps for which retention waits.
* `context`, `streams`, `failures`: shared connections and cached stream state.
"""

from typing import TYPE_CHECKING

__all__ = ["Counts", "Relay"]

if TYPE_CHECKING:
    from outbox.relay.context import Counts
    from outbox.relay.loop import Relay
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that ``outbox status`` does not load the whole relay."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from outbox.relay import loop

        return getattr(loop, name)
