"""Collect and check the results of a rehearsal."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from consumer.processing.failures.reporting import Reporter
from consumer.processing.outcomes import Item, Outcome
from outbox.envelope import Envelope, Event, decode_json


@dataclass(frozen=True, slots=True)
class Failed:
    """One failed attempt to handle an event."""

    event: Envelope
    error: BaseException
    attempt: int


@dataclass(frozen=True, slots=True)
class Unfinished:
    """An event that was not applied.

    Attributes:
        reason: As in ``dead_letters`` (``rejected``, ``attempts``, ``no_key``, …) or ``message_failures`` (``failed``,
            ``no_handler``, ``no_order``, ``gap``, ``key_blocked``), ``postponed`` after `RetryLater`, or
            ``delayed`` before its ``run_at``.
        error: The error message.
    """

    event: Envelope
    reason: str
    error: str | None = None


@dataclass(slots=True)
class Result:
    """The results of one `Rehearsal.deliver` call, including events waiting from earlier calls.

    Attributes:
        seed: The random seed of the delivery order.
        deliveries: Deliveries and retries, counted by outcome.
        failures: Every failure of a handler or the `on_dead` callback.
        dead: Dead-lettered events.
        waiting: Events still waiting for a handler or its order, an earlier version, a retry or their ``run_at``.
        recorded: Events that handlers recorded with `outbox.record` through SQLAlchemy, in committed transactions. Jobs
            appear as `outbox.Job`.
        returned: Job results by job ID.
        postponed: The event and the delay in seconds of every `RetryLater`. The retries do not wait.
    """

    seed: int
    deliveries: Counter[str] = field(default_factory=Counter)
    failures: list[Failed] = field(default_factory=list)
    dead: list[Unfinished] = field(default_factory=list)
    waiting: list[Unfinished] = field(default_factory=list)
    recorded: list[Event] = field(default_factory=list)
    returned: dict[uuid.UUID, Any] = field(default_factory=dict)
    _ended: dict[uuid.UUID, str] = field(default_factory=dict)
    postponed: list[tuple[Envelope, float]] = field(default_factory=list)

    @property
    def outcomes(self) -> Counter[str]:
        """Events counted by final outcome: ``{"applied": 2, "stale": 1}``."""
        return Counter(self._ended.values())

    def note(self, event: Envelope, outcome: str) -> None:
        """Record the outcome of one delivery."""
        self.deliveries[outcome] += 1
        if outcome != "duplicate" or event.id not in self._ended:
            self._ended[event.id] = outcome

    def outcome(self, event: Event | Envelope) -> str | None:
        """Return applied, duplicate, stale, ignored, dead, retry or parked; None if this call did not process it."""
        return self._ended.get(event.id)


class ResultReporter(Reporter):
    """Adds outcomes and errors to the `Result`, besides logging them."""

    result: Result

    def hook_failed(self, item: Item, error: Exception) -> None:
        super().hook_failed(item, error)
        assert item.event is not None
        self.result.failures.append(Failed(item.event, error, 1))

    def add_to_result(self, items: Sequence[Item]) -> None:
        for item in items:
            assert item.event is not None
            self.result.note(item.event, str(item.outcome))
            if item.failure and not item.on_dead and (delay := item.failure.requested_delay) is not None:
                self.result.postponed.append((item.event, delay))
            elif item.failure:
                tries = item.leased_retry.tries if item.leased_retry else 0
                self.result.failures.append(Failed(item.event, item.failure.error, tries + 1))
            if item.outcome is Outcome.APPLIED and item.result.json:
                self.result.returned[item.event.id] = decode_json(item.result.json)
            if item.outcome is Outcome.DEAD and item.dead_letter:
                self.result.dead.append(Unfinished(item.event, item.dead_letter.reason, item.dead_letter.error))


def raise_failures(result: Result) -> None:
    hint = f"deliver(seed={result.seed}, …) reproduces this; pass strict=False to inspect the result"
    for failure in result.failures:
        with suppress(AttributeError):  # frozen dataclasses reject assignment
            failure.error.add_note(f"with {failure.event.type} {failure.event.id}; {hint}")
        raise failure.error
    for some, what in ((result.dead, "was dead-lettered"), (result.waiting, "waits")):
        for each in some:
            is_expected = each.reason in ("gap", "postponed", "key_blocked", "delayed")
            if not is_expected and result.outcome(each.event):  # skip events left from earlier calls
                error = f" ({each.error})" if each.error else ""
                raise AssertionError(f"{each.event.type} {each.event.id} {what}: {each.reason}{error}; {hint}")
