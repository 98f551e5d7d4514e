"""The schedule of a periodic job. Its ticks are the times at which the job is due; all are returned in UTC."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import islice
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from outbox.errors import SettingsError

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SHORTEST, _LONGEST = timedelta(seconds=1), timedelta(days=366)
#: Maximum missed ticks that become jobs at a time.
_PAGE_TICKS = 100


@dataclass(frozen=True, slots=True)
class Interval:
    """Ticks at the multiples of `length` since the Unix epoch, so that all workers agree on them."""

    length: timedelta

    def __str__(self) -> str:
        return f"every {self.length}"

    def after(self, instant: datetime) -> datetime:
        return _EPOCH + ((instant - _EPOCH) // self.length + 1) * self.length


@dataclass(frozen=True, slots=True)
class Cron:
    """Ticks that match a cron expression in a time zone."""

    expression: str
    zone: tzinfo

    def __str__(self) -> str:
        return f"{self.expression} {self.zone}"

    def after(self, instant: datetime) -> datetime:
        from cronsim import CronSim

        matches = (match.astimezone(UTC) for match in CronSim(self.expression, instant.astimezone(self.zone)))
        # In the second pass of a repeated hour, cronsim begins with the matches of the first pass.
        return next(match for match in matches if match > instant)


@dataclass(frozen=True, slots=True)
class Schedule:
    """When a job type is due, and the queue (with its prefix) to which its jobs belong."""

    type: str
    topic: str
    rule: Interval | Cron
    catch_up: bool

    def due(self, after: datetime, now: datetime) -> tuple[list[datetime], datetime]:
        """Return the ticks to run of those since `after`, and the time until which that leaves none to run."""
        if self.catch_up:
            ticks = list(islice(self._ticks(after, now), _PAGE_TICKS))
            return ticks, ticks[-1] if len(ticks) == _PAGE_TICKS else max(after, now)
        if self.rule.after(after) > now:
            return [], max(after, now)
        window = _SHORTEST  # widened backwards, because a long outage may have missed millions of ticks
        while not (ticks := list(self._ticks(now - window, now))):
            window *= 2
        return ticks[-1:], now

    def _ticks(self, after: datetime, until: datetime) -> Iterator[datetime]:
        while (after := self.rule.after(after)) <= until:
            yield after


def parse_rule(cron: str | None, every: timedelta | None, timezone: str | tzinfo | None) -> Interval | Cron:
    """Validate the arguments of `Consumer.periodic`.

    Raises:
        SettingsError: They are invalid.
    """
    if (cron is None) == (every is None):
        raise SettingsError("needs either cron or every")
    if cron is not None:
        return _parse_cron(cron, _parse_zone(timezone))
    if timezone is not None:
        raise SettingsError("takes a timezone only with cron")
    if not (isinstance(every, timedelta) and _SHORTEST <= every <= _LONGEST):
        raise SettingsError(f"needs every to be a timedelta from one second to 366 days, got {every!r}")
    return Interval(every)


def _parse_cron(expression: str, zone: tzinfo) -> Cron:
    from cronsim import CronSimError

    # cronsim also accepts a field for seconds, but then skips and repeats fixed times when daylight saving changes.
    if not isinstance(expression, str) or len(expression.split()) != 5:
        raise SettingsError(f"needs a cron expression of five fields (minute hour day month weekday): {expression!r}")
    rule = Cron(" ".join(expression.split()), zone)
    try:
        rule.after(datetime.now(UTC))
    except CronSimError as error:
        raise SettingsError(f"has an invalid cron expression, {expression!r}: {error}") from None
    except StopIteration:
        raise SettingsError(f"has a cron expression that never matches: {expression!r}") from None
    return rule


def _parse_zone(timezone: str | tzinfo | None) -> tzinfo:
    if timezone is None or isinstance(timezone, tzinfo):
        return timezone or UTC
    try:
        return ZoneInfo(timezone)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
        raise SettingsError(f"has an unknown timezone, {timezone!r}: use a name such as 'Europe/Berlin'") from None
