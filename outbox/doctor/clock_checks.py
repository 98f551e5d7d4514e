"""The check for clock skew."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from outbox.diagnostics.findings import Finding, ok, warning
from outbox.doctor.findings import Limits
from outbox.store import DatabaseFacts
from outbox.text.formatting import format_duration
from outbox.transport import ServerFacts


def clocks(database: DatabaseFacts | None, servers: Sequence[ServerFacts], limits: Limits) -> Iterator[Finding]:
    """Check clock skew between this machine and the reachable servers, using a cluster's worst node."""
    known = {
        "this machine": 0.0,
        "PostgreSQL": database.ahead_seconds if database else None,
        "Redis": max((each.ahead_seconds for each in servers if each.ahead_seconds is not None), key=abs, default=None),
    }
    ahead = {name: seconds for name, seconds in known.items() if seconds is not None}
    first, last = min(ahead, key=ahead.__getitem__), max(ahead, key=ahead.__getitem__)
    apart = ahead[last] - ahead[first]
    if apart > limits.clock_seconds:
        yield warning(
            "clocks",
            f"clock skew: {last} is {format_duration(apart)} ahead of {first}",
            "Synchronize the clocks with NTP. Skew does not lose events, but distorts ages and safety margins.",
        )
    elif len(ahead) > 1:
        yield ok("clocks", f"the clocks of {', '.join(ahead)} are {apart:.1f} s apart")
