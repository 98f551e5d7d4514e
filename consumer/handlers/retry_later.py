"""`RetryLater`, with which a handler postpones an event."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime

from consumer.handlers.options import DAY_SECONDS
from outbox.errors import HandlerMisuse

_NUMBER = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?")


class RetryLater(Exception):
    """Raised by a handler to roll back and retry the event after a delay, without using an attempt.

    It takes precedence over `Retry.reject_on` and `Retry.retry_on`. In a batch handler it postpones the whole batch.

    Args:
        seconds: The delay: a number, a timedelta, or the value of a ``Retry-After`` header, which is seconds or an HTTP
            date (RFC 9110, section 10.2.3). It is capped at one day. A date in the past means no delay.

    Raises:
        HandlerMisuse: The delay is invalid. The handler then fails with this error, which uses an attempt.
    """

    def __init__(self, seconds: float | timedelta | str) -> None:
        self.seconds = _parse_delay(seconds)
        super().__init__(self.seconds)

    def __str__(self) -> str:
        return f"retry in {self.seconds:g} s"


def requested_delay(error: BaseException) -> float | None:
    """Return the delay of a `RetryLater`, or the longest in a group. Otherwise return None."""
    return max((leaf.seconds for leaf in leaves(error) if isinstance(leaf, RetryLater)), default=None)


def leaves(error: BaseException) -> list[BaseException]:
    """Return the errors in an exception group and its nested groups, or else the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves(member)]
    return [error]


def _parse_delay(given: object) -> float:
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if isinstance(seconds, str):
        seconds = _parse_header(seconds.strip())
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise HandlerMisuse(
            f"RetryLater needs seconds, a timedelta or the value of a Retry-After header, got {given!r:.100}"
        )
    if not seconds >= 0:  # also rejects NaN
        raise HandlerMisuse(f"RetryLater needs a delay of 0 seconds or more, got {given!r:.100}")
    return float(min(seconds, DAY_SECONDS))


def _parse_header(text: str) -> float | None:
    if _NUMBER.fullmatch(text):
        return float(text)
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return None
    # HTTP dates are in UTC, also in the obsolete form that names no zone.
    return max(0.0, (date.replace(tzinfo=date.tzinfo or UTC) - datetime.now(UTC)).total_seconds())
