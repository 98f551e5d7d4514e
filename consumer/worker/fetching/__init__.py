"""The sources of deliveries: `fetcher` alternates between `reader` (with `prefetch`), `reclaim` and `retries`."""
