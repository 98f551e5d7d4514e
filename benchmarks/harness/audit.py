"""Compare the events that a producer committed with their effects. Times are Unix times."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple


class Sent(NamedTuple):
    """A committed event. Its number is also its version."""

    number: int
    kind: str
    key: str
    at: float


class Effect(NamedTuple):
    number: int
    at: float


@dataclass
class Audit:
    """When each event took effect, and which did not. Under `Order.LATEST`, the effect of a newer version counts."""

    applied_at: dict[Sent, float] = field(default_factory=dict)
    missing: list[Sent] = field(default_factory=list)
    doubled: int = 0
    out_of_order: int = 0

    def longest_delays(self, *, began: float, ended: float) -> dict[str, float]:
        """Return the seconds by kind for events since `began`, counted from no earlier than `ended`."""
        delays: dict[str, float] = {}
        for event, applied_at in self.applied_at.items():
            if event.at >= began:
                delays[event.kind] = max(delays.get(event.kind, 0), applied_at - max(event.at, ended))
        return delays


def audit(sent: Sequence[Sent], effects: Sequence[Effect]) -> Audit:
    first_effects = {effect.number: effect.at for effect in sorted(effects, reverse=True)}
    result = Audit(doubled=len(effects) - len(first_effects))
    newer_effects: dict[tuple[str, str], float] = {}
    for event in sorted(sent, reverse=True):
        own = first_effects.get(event.number, math.inf)
        newer = newer_effects.get((event.kind, event.key), math.inf)
        newer_effects[event.kind, event.key] = min(own, newer)
        if event.kind in ("key", "latest") and newer < own < math.inf:
            result.out_of_order += 1
        applied_at = min(own, newer) if event.kind == "latest" else own
        if applied_at == math.inf:
            result.missing.append(event)
        else:
            result.applied_at[event] = applied_at
    return result
