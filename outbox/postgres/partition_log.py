"""Log messages for partition maintenance failures."""

from __future__ import annotations

import logging

from outbox.loggers import Logger
from outbox.telemetry.repeats import Throttle
from outbox.text.formatting import one_line

_log = Logger("outbox.partitions")

_REMIND_SECONDS = 600.0
#: Lock failures after which the log level becomes WARNING.
_WARN_AFTER_FAILURES = 10


class MaintenanceLog:
    """Logs the maintenance failures of one table, at most once per ten minutes per action."""

    def __init__(self, schema: str, table: str) -> None:
        self._schema, self._table, self._parent = schema, table, f"{schema}.{table}"
        self._throttle = Throttle(_REMIND_SECONDS)

    def default_missing(self) -> None:
        self._emit(
            logging.ERROR,
            "default_partition_missing",
            "%s has no default partition: inserts outside the existing ranges fail. Reattach it "
            "(ALTER TABLE %s ATTACH PARTITION %s DEFAULT), or create one (CREATE TABLE %s PARTITION OF %s DEFAULT)",
            self._parent,
            self._parent,
            f"{self._parent}_default",
            f"{self._parent}_default",
            self._parent,
        )

    def blocked(self, name: str, failures: int) -> None:
        self._emit(
            logging.WARNING if failures > _WARN_AFTER_FAILURES else logging.INFO,
            "partition_waits",
            "partition %s of %s is blocked by a writer or a long reader; its rows go to the default "
            "partition. If this persists, end the oldest transactions (the doctor command lists them)",
            name,
            self._parent,
        )

    def too_slow(self, name: str, scanned: str) -> None:
        self._emit(
            logging.WARNING,
            "partition_too_slow",
            "partition %s of %s cannot be attached within the 1 s limit on blocking writers: %s is too "
            "large to scan. Its rows go to the default partition; none are lost. Let retention empty that "
            "table and run VACUUM FULL on it, or attach the partition manually while there are no writes",
            name,
            self._parent,
            scanned,
        )

    def creation_failed(self, name: str, error: Exception) -> None:
        self._emit(
            logging.WARNING,
            "partition_refused",
            "partition %s of %s cannot be created, so its rows go to the default partition: %s. "
            "Check the other partitions of %s",
            name,
            self._parent,
            one_line(error),
            self._parent,
        )

    def name_conflict(self, name: str) -> None:
        self._emit(
            logging.WARNING,
            "partition_detached",
            "%s.%s exists but is not a partition of %s with these bounds, so rows in its range go to the default "
            "partition. Reattach it, move it to another schema, rename it or drop it",
            self._schema,
            name,
            self._parent,
        )

    def drop_failed(self, name: str, error: Exception) -> None:
        self._emit(
            logging.WARNING,
            "partition_kept",
            "partition %s of %s has expired but cannot be dropped: %s. Drop its dependents or detach it",
            name,
            self._parent,
            one_line(error),
        )

    def _emit(self, level: int, action: str, message: str, *values: object) -> None:
        if self._throttle.allows(action):
            _log.log(level, message, *values, extra={"action": action, "table": self._table})
