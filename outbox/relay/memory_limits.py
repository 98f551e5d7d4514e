"""Decide which streams must pause for lack of Redis memory.

Each node is considered separately. Its *limit* is ``max_memory_share`` of its ``maxmemory``, and its *headroom* is the
unused memory below the limit.

* Above the limit, all of the node's streams pause.
* Above half of the limit, a topic or queue is *oversized*, and pauses, if it is larger than half of the headroom.

A stopped topic therefore always leaves headroom for the others. The rule compares no topic with another, so it needs no
knowledge of other outboxes or applications.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress

from outbox.errors import StreamUnusable
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.streams import Streams
from outbox.telemetry import Trimmed
from outbox.telemetry.repeats import Throttle
from outbox.transport import is_queue, topic_of
from outbox.transport.redis.usage import NodeMemory

_log = Logger("outbox.streams")

#: Hysteresis: a full node resumes when its memory fraction is this far below the limit.
_RESUME_BELOW = 0.05
#: Hysteresis: the fraction that replaces both halves of the rule for a stream that is already paused.
_RESUME_FRACTION = 0.375
#: No worker can drain delayed jobs, and a pause would block the due jobs behind them, so they count for less.
_DELAYED_WEIGHT = 1 / 16
#: A batch's share of the headroom. Up to three batches are published between two checks.
_BATCH_FRACTION = 1 / 16
#: Lower bounds that keep batches efficient on a full node: a fraction of ``maxmemory``, and bytes.
_MIN_BATCH_FRACTION = 1 / 512
_MIN_BATCH_BYTES = 32 * 1024


class MemoryLimits:
    """Applies the rules in the module docstring."""

    def __init__(self, context: RelayContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self._limit = context.settings.max_memory_share
        self._usage = context.transport.memory_usage
        self._full_nodes: set[str] = set()
        self._estimate_log = Throttle()

    def check(self, nodes: dict[str, NodeMemory] | None) -> set[str]:
        """Free dispensable memory if it is short, set the batch budget, and return the streams that must pause."""
        if nodes is None:
            nodes = self._usage.nodes()
        if self._full(nodes):
            self._context.transport.lists.drop_results()
            nodes = self._usage.nodes()
        oversized = self._oversized(nodes)
        if self._trim(oversized):
            nodes = self._usage.nodes()
            oversized = self._oversized(nodes)
        self._full_nodes = self._full(nodes)
        self._context.batch_budget_bytes = min(map(self._batch_budget, nodes.values()), default=sys.maxsize)
        return oversized | self._on_full_nodes(nodes)

    def _full(self, nodes: Mapping[str, NodeMemory]) -> set[str]:
        nearly_full = {name for name, node in nodes.items() if node.share > self._limit - _RESUME_BELOW}
        return {name for name in nearly_full if nodes[name].share > self._limit or name in self._full_nodes}

    def _on_full_nodes(self, nodes: Mapping[str, NodeMemory]) -> set[str]:
        """Return the streams of full nodes. Below the limit, omit those that another relay has resumed."""
        if not self._full_nodes:
            return set()
        names = set()
        for name, stream in self._streams.items():
            node = self._usage.node_of(name)
            if node in self._full_nodes and (stream.paused == "memory" or nodes[node].share > self._limit):
                names.add(name)
        return names

    def _oversized(self, nodes: Mapping[str, NodeMemory]) -> set[str]:
        """Return the lanes of oversized topics, except lanes that are within an equal part of the allowance."""
        if all(node.share <= self._limit * _RESUME_FRACTION for node in nodes.values()):
            return set()
        candidates = [name for name in self._streams if self._is_candidate(name, nodes.get(self._usage.node_of(name)))]
        topics: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
        for name, size in self._measure(candidates).items():
            node = self._usage.node_of(name)
            if node in nodes:  # the slot may have moved
                topics[node, topic_of(name)][name] = size
        oversized = set()
        for (node, _), lanes in topics.items():
            total = sum(lanes.values())
            for name, size in lanes.items():
                allowance = self._headroom(nodes[node]) * self._fraction(name)
                if total > allowance and size > allowance / len(lanes):
                    oversized.add(name)
        return oversized

    def _is_candidate(self, name: str, node: NodeMemory | None) -> bool:
        """Return whether to measure a stream. One whose marker is unchecked could not be trimmed before its pause."""
        if node is None or node.share <= self._limit * self._fraction(name):
            return False
        stream = self._streams[name]
        is_empty = stream.inspected and not stream.length
        return stream.paused == "memory" or (stream.marker is not None and not is_empty)

    def _fraction(self, name: str) -> float:
        return _RESUME_FRACTION if self._streams[name].paused == "memory" else 0.5

    def _headroom(self, node: NodeMemory) -> float:
        return max(0.0, self._limit - node.share) * node.max_bytes

    def _batch_budget(self, node: NodeMemory) -> int:
        return int(max(self._headroom(node) * _BATCH_FRACTION, node.max_bytes * _MIN_BATCH_FRACTION, _MIN_BATCH_BYTES))

    def _measure(self, names: Sequence[str]) -> dict[str, float]:
        """Return the bytes that count toward each stream's allowance."""
        sizes = self._usage.streams(names)
        if any(size.is_estimate for size in sizes.values()) and self._estimate_log.allows():
            _log.warning(
                "Redis refuses MEMORY USAGE, so the relay estimates which streams fill its memory, and may pause them "
                "too early or too late. If you use the generated users, reapply the output of: outbox acl",
                extra={"action": "memory_usage_denied"},
            )
        return {name: size.total_bytes - size.delayed_bytes * (1 - _DELAYED_WEIGHT) for name, size in sizes.items()}

    def _trim(self, names: set[str]) -> bool:
        """Trim acknowledged entries regardless of age, and return whether there were any.

        Skips streams whose marker is unchecked. They may belong to another outbox, or contain the only record of events
        that PostgreSQL has lost.
        """
        checked = [name for name in names if self._streams[name].marker and not is_queue(name)]
        if checked:
            self._streams.load_groups(self._context.connect())
        has_trimmed = False
        for name in checked:
            with suppress(StreamUnusable):  # the inspection reports it
                state = self._context.transport.inspect(name, groups=list(self._streams[name].acked), keep_seconds=0)
                if state.trimmed:
                    self._context.observe(Trimmed(name, state.trimmed))
                    has_trimmed = True
        return has_trimmed
