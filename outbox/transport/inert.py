"""The defaults of the capabilities whose absence needs no decision by the caller. They store and find nothing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from outbox.transport.reports import ConsumerStatus, PendingGapReport
    from outbox.transport.types import Marker


@dataclass(frozen=True)
class NoReports:
    """Replaces `outbox.transport.reports.ConsumerReports`."""

    def read(self) -> dict[str, ConsumerStatus]:
        return {}

    def read_pending_gaps(self) -> dict[str, PendingGapReport]:
        return {}

    def write_pending_gaps(self, name: str, streams: Sequence[str]) -> None: ...

    def write_refused_topics(self, name: str, topics: Sequence[str]) -> None: ...

    def write_refusal(self, name: str, topics: Sequence[str]) -> None: ...


def drop_no_results() -> None: ...


def discard_nothing(stream: str, marker: Marker) -> int:
    return 0
