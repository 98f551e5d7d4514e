"""The sources of deliveries: `fetcher` alternates between `reader`, `reclaim` and `retries`, which `ticks` feeds.

`turns` shares the worker's time between the topics and the retries.
"""
