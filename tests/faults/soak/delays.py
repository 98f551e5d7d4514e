"""Count the events whose acknowledgement was delayed, to show that a run has exercised the delay."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from typing import Any
from unittest import mock

from consumer.processing.outcomes import Item
from consumer.worker.deliveries import FINISHED
from consumer.worker.running.base import Dispatcher

#: Tally keys, which count an event once per consumer.
DELAYED = "delayed acknowledgements"
DELAYED_LONE = "delayed acknowledgements of lone events"

_log = logging.getLogger("consumer.soak")
_MESSAGE = "events that wait for their acknowledgement: "


def log_delays() -> None:
    """In a consumer process, log each fetch that is finished and left unacknowledged."""
    settle = Dispatcher._settle

    def settle_and_log(self: Dispatcher, items: Sequence[Item], seconds: float) -> Any:
        counts = settle(self, items, seconds)
        if items and self._deliveries.has(FINISHED):
            _log.info("%s%d", _MESSAGE, len(items))
        return counts

    mock.patch.object(Dispatcher, "_settle", settle_and_log).start()


def tally(log: str) -> dict[str, int]:
    """Return the counts in the consumers' log, by tally key."""
    sizes = [int(size) for size in re.findall(rf"{_MESSAGE}(\d+)", log)]
    return {DELAYED: sum(sizes), DELAYED_LONE: sizes.count(1)}
