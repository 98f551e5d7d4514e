"""The loggers of both packages."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from typing import Any

from outbox.text.exceptions import SafeError
from outbox.text.formatting import plain
from outbox.text.redaction import redact


class Logger(logging.LoggerAdapter[logging.Logger]):
    """A logger whose callers never see the errors of the application's log handlers and filters.

    A handler that writes to the database fails during every outage, which is also when relays and workers log.
    """

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, **options: Any) -> None:
        try:
            self.logger.log(level, msg, *args, stacklevel=2, **options)
        except Exception as error:
            with suppress(Exception):  # standard error may be closed
                _print_failure(error, str(msg) % args if args else str(msg))


def _print_failure(error: Exception, message: str) -> None:
    """Print the message too, because the error has kept it from the remaining handlers."""
    line = f"a log handler failed with {SafeError(error).summary()}; the record was: {message}"
    sys.stderr.write(plain(redact(" ".join(line.split()))) + "\n")
