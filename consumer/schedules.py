"""The schedule of a periodic job. Its ticks are the times at which the job is due; all are returned in UTC."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from outbox.errors import SettingsError

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SHORTEST, _LONGEST = timedelta(seconds=1), timedelta(days=366)
#: Longer than any UTC offset, and shorter than the time between two changes of a zone's offset.
_DAY = timedelta(days=1)
_UNITS = {"day": _DAY, "hour": timedelta(hours=1), "minute": timedelta(minutes=1), "second": timedelta(seconds=1)}
_NEVER = datetime.max.replace(tzinfo=UTC)
_RESOLUTION = timedelta(microseconds=1)
#: If the clock is set back by less, as by NTP or a failover, a schedule waits instead of returning to skipped ticks.
_SMALL_STEP = timedelta(minutes=1)
#: Bounds the size of a schedule's row. The shortest periods are forgotten first.
_MAX_SKIPPED_PERIODS = 32


@dataclass(frozen=True, slots=True)
class Interval:
    """Ticks at the multiples of `length` since the Unix epoch, so that all workers agree on them."""

    length: timedelta

    def __str__(self) -> str:
        for unit, size in _UNITS.items():
            if self.length == size:
                return f"every {unit}"
            if not self.length % size:
                return f"every {self.length // size} {unit}s"
        return f"every {self.length.total_seconds()} seconds"

    def after(self, instant: datetime) -> datetime:
        return _EPOCH + ((instant - _EPOCH) // self.length + 1) * self.length


class _FoldAwareZone(tzinfo):
    """Gives any time zone the PEP 495 behavior that cronsim needs, using only its conversion from UTC.

    With a pytz zone, or one that ignores ``fold``, cronsim returns wrong times or loops when the offset changes.
    """

    def __init__(self, zone: tzinfo) -> None:
        self._zone = zone

    def utcoffset(self, local: datetime | None) -> timedelta:
        assert local is not None
        before, after = self._offset_at(local - _DAY), self._offset_at(local + _DAY)
        preferred, other = (after, before) if local.fold else (before, after)
        valid = (offset for offset in (preferred, other) if self._offset_at(local - offset) == offset)
        return next(valid, preferred)  # a skipped time has no valid offset

    def fromutc(self, utc: datetime) -> datetime:
        offset = self._offset_at(utc)
        local = utc + offset
        return local if self.utcoffset(local) == offset else local.replace(fold=1)

    def _offset_at(self, utc: datetime) -> timedelta:
        utc = utc.replace(tzinfo=UTC)
        return utc.astimezone(self._zone).replace(tzinfo=UTC) - utc


@dataclass(frozen=True, slots=True)
class Cron:
    """Ticks that match a cron expression in a time zone."""

    expression: str
    zone: tzinfo

    def __str__(self) -> str:
        return f"{self.expression} {self.zone}"

    def after(self, instant: datetime) -> datetime:
        from cronsim import CronSim

        zone = self.zone
        if zone is not UTC and not isinstance(zone, ZoneInfo):
            zone = _FoldAwareZone(zone)  # type: ignore[abstract]  # cronsim calls neither dst() nor tzname()
        matches = (match.astimezone(UTC) for match in CronSim(self.expression, instant.astimezone(zone)))
        # In the second pass of a repeated hour, cronsim begins with the matches of the first pass.
        return next(match for match in matches if match > instant)


class Period(NamedTuple):
    """The times after `after`, up to and including `until`. The period before a schedule was created has no start.

    Attributes:
        is_resumed: The clock has returned to it.
    """

    after: datetime | None
    until: datetime
    is_resumed: bool = False


@dataclass(frozen=True, slots=True)
class Progress:
    """The ticks that have not become jobs: those after `checked_until`, and those in the periods of `skipped`.

    A clock that jumps ahead looks like an outage. Each skipped period is therefore kept, oldest first, in case the
    clock returns to it.
    """

    checked_until: datetime
    next_tick: datetime
    skipped: tuple[Period, ...] = ()


@dataclass(frozen=True, slots=True)
class Schedule:
    """When a job type is due, and the queue (with its prefix) to which its jobs belong."""

    type: str
    topic: str
    rule: Interval | Cron
    catch_up: bool

    def start(self, now: datetime) -> Progress:
        """Return the progress of a new schedule, which has missed no ticks."""
        return Progress(now, self.rule.after(now), (Period(None, now),))

    def advance(self, progress: Progress, now: datetime) -> tuple[datetime | None, Progress]:
        """Return the tick to run, if any, and the progress once that has become a job.

        Only the period that the clock is in has due ticks. It is the one after ``checked_until``, unless the clock has
        been set back.
        """
        periods = [*progress.skipped, Period(progress.checked_until, _NEVER)]
        index = self._current_period(progress, now)
        after, end, _ = periods[index]
        now = min(now, end)

        tick, until = self.due(after or now, now)
        passed = periods[:index]
        if after is None:
            passed.append(Period(None, now))
        elif tick and tick - self.rule.after(after) >= _SMALL_STEP:
            passed.append(Period(after, tick - _RESOLUTION))

        remaining = [Period(until, end, is_resumed=True), *periods[index + 1 :]]
        while (next_tick := self.rule.after(remaining[0].after or now)) > remaining[0].until:
            del remaining[0]
        *skipped, (checked_until, _, _) = *passed, *remaining
        assert checked_until is not None
        if len(skipped) > _MAX_SKIPPED_PERIODS:
            skipped.remove(min(skipped, key=lambda period: period.until - (period.after or _EPOCH)))
        return tick, Progress(checked_until, next_tick, tuple(skipped))

    def _current_period(self, progress: Progress, now: datetime) -> int:
        """Return the index of the first skipped period that no later tick has followed yet, or else their number."""
        is_set_back = progress.checked_until - now > _SMALL_STEP
        for index, period in enumerate(progress.skipped):
            if (is_set_back or period.is_resumed) and now < self.rule.after(period.until):
                return index
        return len(progress.skipped)

    def due(self, after: datetime, now: datetime) -> tuple[datetime | None, datetime]:
        """Return the tick to run of those since `after`, if any, and the time until which that leaves none to run."""
        if (oldest := self.rule.after(after)) > now:
            return None, max(after, now)
        if self.catch_up:
            return oldest, oldest
        window = _SHORTEST  # widened backwards, because a long outage may have missed millions of ticks
        while not (ticks := list(self._ticks(now - window, now))):
            window *= 2
        return ticks[-1], now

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


def parse_definition(definition: str) -> Interval | Cron:
    """Return the rule whose string is `definition`.

    Raises:
        SettingsError: This host does not know the time zone by that name.
    """
    *words, last = definition.split(maxsplit=5)
    if words[0] != "every":
        return _parse_cron(" ".join(words), UTC if last == "UTC" else _parse_zone(last))
    count = float(words[1]) if len(words) > 1 else 1
    return Interval(count * _UNITS[last.removesuffix("s")])


def leaves_out_ticks(rule: Interval | Cron, progress: Progress, now: datetime) -> bool:
    """Return whether the coming tick will not run, because the schedule has passed it under a later clock."""
    return progress.checked_until - now > _SMALL_STEP and rule.after(now) < progress.next_tick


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
    except (NotImplementedError, TypeError, ValueError) as error:
        raise SettingsError(f"has a timezone that cannot convert from UTC, {zone!r}: {error}") from None
    return rule


def _parse_zone(timezone: str | tzinfo | None) -> tzinfo:
    if timezone is None or isinstance(timezone, tzinfo):
        return timezone or UTC
    try:
        return ZoneInfo(timezone)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
        raise SettingsError(f"has an unknown timezone, {timezone!r}: use a name such as 'Europe/Berlin'") from None
