"""Handler options (`Order`, `Retry`) and the `Execute` return value."""

from __future__ import annotations

import enum
import random
from dataclasses import dataclass
from typing import Any

from consumer.handlers.celery_names import explaining_options
from outbox.errors import Reject, SettingsError

#: The minimum ledger retention.
DAY_SECONDS = 86_400
#: The largest share by which a retry's delay is shortened.
JITTER = 0.25


class Order(enum.Enum):
    """The order in which a handler receives the events of a key. Events with a version require a stated order."""

    #: Every event once, in any order: for deltas ("50.00 more").
    ANY = "any"
    #: Every event of a key one at a time, in commit order: for handlers that read and then write. Events need a key.
    #: The order is per topic and key, across all types that the consumer handles with this order. An event that is
    #: retried or dead-lettered holds up the later events of its key.
    KEY = "key"
    #: Only versions newer than the last applied: for states ("lives in Riyadh"). Events need a key and a version.
    #: If several types have this order, each must state ``across_types``. A change whose version is already used is
    #: dead-lettered.
    LATEST = "latest"
    #: Every version of a key consecutively, starting at 1: for transitions ("opened", then "closed"). Events need a key
    #: and a version. The sequence is per topic and key, across all types that the consumer handles with this order. An
    #: early event is parked until the missing versions arrive, and one whose version is already used is dead-lettered.
    NEXT = "next"


@dataclass(frozen=True, slots=True)
class Execute:
    """A statement that a handler returns instead of executing it: ``return Execute(CREDIT, {"id": event.key})``.

    It runs in the event's own transaction. It shares a round trip with the COMMIT if it is the handler's only
    statement, it writes without RETURNING, and the handler has no timeout. Its row count is not checked.

    Attributes:
        statement: Any statement that the handler's session or connection accepts.
        parameters: The statement's parameters, if any.
    """

    statement: Any
    parameters: Any = None


@dataclass(frozen=True, slots=True)
class Retry:
    """The retry policy for failed attempts. Delays use PostgreSQL's clock.

    An exception group is classified by the exceptions in it. If they disagree, a retry takes precedence.

    Args:
        attempts: Failed attempts after which an event is dead-lettered.
        first_seconds: Delay after the first failure. It doubles with each failure. Jitter shortens it by up to 25%, to
            spread out the retries of events that failed together.
        longest_seconds: Maximum delay.
        reject_on: Exceptions that dead-letter the event immediately, like `consumer.Reject`.
        retry_on: Transient exceptions, such as a service outage. They are retried indefinitely, do not count as
            attempts, and take precedence over `reject_on`. Deadlocks and serialization failures are always transient.
            Lost database connections always count separately, up to CONSUMER_MAX_DELIVERIES.
        only_on: If given, only these exceptions are retried up to `attempts`. Any other that is not transient
            dead-letters the event immediately.
    """

    attempts: int = 8
    first_seconds: float = 1.0
    longest_seconds: float = 600.0
    reject_on: tuple[type[Exception], ...] = ()
    retry_on: tuple[type[Exception], ...] = ()
    only_on: tuple[type[Exception], ...] = ()

    def __post_init__(self) -> None:
        if type(self.attempts) is not int or not 1 <= self.attempts <= 10_000:
            raise SettingsError(f"Retry: attempts must be 1 to 10,000, got {self.attempts!r}")
        for name in ("first_seconds", "longest_seconds"):
            seconds = getattr(self, name)
            if not isinstance(seconds, int | float) or not 0 < seconds <= DAY_SECONDS:
                raise SettingsError(f"Retry: {name} must be more than 0 and at most a day (86,400), got {seconds!r}")
        if self.first_seconds > self.longest_seconds:
            raise SettingsError(
                f"Retry: first_seconds is {self.first_seconds}, longer than longest_seconds, {self.longest_seconds}"
            )
        for name in ("reject_on", "retry_on", "only_on"):
            kinds = getattr(self, name)
            if not isinstance(kinds, tuple) or not all(isinstance(k, type) and issubclass(k, Exception) for k in kinds):
                raise SettingsError(f"Retry: {name} must be a tuple of exception classes, got {kinds!r}")

    def rejects(self, error: BaseException) -> bool:
        """Return whether an error that is not transient rules out further attempts. Internal."""
        return isinstance(error, (Reject, *self.reject_on)) or not isinstance(error, self.only_on or BaseException)

    def pause_seconds(self, tries: int) -> float:
        """Return the backoff delay after `tries` consecutive failures."""
        return backoff_seconds(self, tries) * random.uniform(1 - JITTER, 1)


def backoff_seconds(retry: Retry, tries: int) -> float:
    """Return the delay after `tries` consecutive failures, without jitter."""
    return min(retry.first_seconds * 2.0 ** min(tries - 1, 60), retry.longest_seconds)


Retry.__init__ = explaining_options(Retry.__init__)  # type: ignore[method-assign]  # the dataclass generates it
