"""Defaults and limits of the ``outbox`` commands. They are apart from their modules so that ``--help`` loads none."""

from typing import Final

#: Age at which an open transaction causes a warning.
TRANSACTION_SECONDS: Final = 3600.0
#: How long an event may wait or keep failing.
MAX_AGE_SECONDS: Final = 60.0
#: The number of failing events at which a consumer counts as failing.
MAX_FAILING: Final = 10
#: Rows per consumer and table that a summary covers.
SUMMARY_ROWS: Final = 10_000
#: Replay rate: under half the throughput of one consumer process, so that new events are not delayed for long.
EVENTS_PER_SECOND: Final = 2000.0
