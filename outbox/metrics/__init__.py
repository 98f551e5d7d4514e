"""Prometheus metrics for relays, consumers and server state. Requires the `metrics` extra.

- `definitions`: the name, type, labels and help text of every metric.
- `collector`: the observer that accumulates and exports measurements.
- `gauges`: server state, queried on scrape.
"""

from outbox.metrics.collector import Metrics
from outbox.metrics.definitions import METRICS

__all__ = ["METRICS", "Metrics"]
