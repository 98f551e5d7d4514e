"""The soak test with three processes of a read-then-write `Order.KEY` consumer."""

from __future__ import annotations

from collections.abc import Sequence

from tests.faults.soak.network import Fault
from tests.faults.soak.run import Soak

#: These remove events from the middle of a key's sequence, and the relay can only repeat them afterwards.
_REORDERING_FAULTS = (
    "external trims",
    "external deletions",
    "entries deleted unread",
    "PostgreSQL failovers, some lost",
)
_INVERSIONS = """
    SELECT count(*) FROM (
        SELECT version, lag(version) OVER (PARTITION BY key ORDER BY number) AS previous
        FROM public.effects WHERE type = 'credited'
    ) AS applied WHERE version <= previous
"""


class KeyOrderSoak(Soak):
    """Also checks for inversions. A lost update appears as a balance that differs from the sum of the effects."""

    separate_database = False
    consumer_processes = 3

    def _consumer_command(self, name: str) -> Sequence[str]:
        return "consumer", "run", "tests.faults.soak.handlers:ordered_ledger"

    def faults(self) -> dict[str, Fault]:
        return {name: fault for name, fault in super().faults().items() if name not in _REORDERING_FAULTS}

    def _further_violations(self) -> list[str]:
        with self.database.connect() as connection:
            [(inversions,)] = connection.execute(_INVERSIONS).fetchall()
        return [f"{inversions} events were applied after a later event of their key"] if inversions else []
