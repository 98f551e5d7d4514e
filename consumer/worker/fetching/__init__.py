"""The sources of deliveries: `fetcher` alternates between `reader`, `reclaim` and `retries`, which `ticks` feeds."""
