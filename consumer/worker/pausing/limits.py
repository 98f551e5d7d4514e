"""Pause a consumer that has too many dead letters or scheduled retries, or that an operator has paused.

Each copied topic has the limits to itself, and pauses alone. Its events then wait in the stream and the outbox, while
its resyncs continue. The failures of all other topics count together, and pause the whole consumer.
"""

from __future__ import annotations

from collections import Counter
from typing import Literal

from consumer.handlers import Consumer
from consumer.worker.context import WorkerContext
from consumer.worker.pausing.operator import PausePoller
from consumer.worker.pausing.status_report import StatusReporter
from consumer.worker.polling import Poller
from outbox.diagnostics.judge.failures import limit_setting
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.telemetry import OperatorPause, Paused
from outbox.telemetry.repeats import Throttle

_log = Logger("consumer.worker")

#: Interval for counting dead letters and retries.
LIMITS_SECONDS = 5.0
#: Interval for repeating log messages about a limit that was reached.
_REMIND_SECONDS = 60.0


def has_several_job_types(consumer: Consumer) -> bool:
    handled = [type for type in consumer.types if consumer.handler(type)]
    return consumer.has_queues and (len(handled) > 1 or consumer.has_catch_all)


def limit_effect(failures: int, limit: int, *, is_exempt: bool) -> Literal["none", "warning", "pause"]:
    """Return what a failure limit does. This is the rule for the workers, `consumer status` and the doctor.

    Args:
        is_exempt: The consumer may have several job types, one of which must not hold up the others.
    """
    if not 0 < limit <= failures:
        return "none"
    return "warning" if is_exempt else "pause"


def topics_at_limit(failures: Counter[str], limit: int) -> list[str]:
    """Return the copied topics that a failure limit pauses."""
    return sorted(topic for topic, count in failures.items() if limit_effect(count, limit, is_exempt=False) == "pause")


class FailureLimits:
    """Checks CONSUMER_DEAD_LETTER_LIMIT, CONSUMER_MAX_WAITING and the operator's pause."""

    def __init__(self, context: WorkerContext, poller: Poller, reporter: StatusReporter) -> None:
        self._consumer = context.consumer
        self._settings = context.settings
        self._observe = context.observe
        self._gateway = context.gateway
        self._poller = poller
        self._reporter = reporter
        self._operator = PausePoller(context, poller)
        self._timer = Timer()
        self._status_log = Throttle(_REMIND_SECONDS)
        self._limit_log = Throttle(_REMIND_SECONDS)
        self.too_many_dead = False  # pauses all processing
        self.too_many_retries = False  # pauses reading, while retries continue
        self._copied_topics = [copy.topic for copy in context.consumer.copies]
        self._topic_log = Throttle(_REMIND_SECONDS)
        self.paused_topics: dict[str, str] = {}  # the copied topics that are not read, with the reasons
        self.topics_with_too_many_dead: list[str] = []  # their retries pause too

    @property
    def due_at(self) -> float:
        """The monotonic time of the next check."""
        return self._timer.due_at

    def check_within(self, seconds: float) -> None:
        self._poller.poll_soon()
        self._timer.trigger(seconds)

    def report_soon(self) -> None:
        """Write the status report before the next fetch."""
        self._reporter.expire()
        self.check_within(0)

    def is_paused_by_operator(self, *, in_transaction: bool = False) -> bool:
        """Return whether an operator has paused the consumer. Runs the worker's poll, if that is due.

        Args:
            in_transaction: This thread may hold locks on the tables that the poll reads. Behind a waiting ALTER TABLE,
                the poll would wait for them forever, so only the pause is read.
        """
        check = self._operator.read if in_transaction else self._operator.poll
        if check():
            self._timer.trigger()  # reports the change
        return self._operator.pause is not None

    def is_paused(self) -> bool:
        """Return whether an operator or the dead letter limit pauses processing.

        Call it before each fetch. It also runs the worker's poll, checks the retry limit, which pauses reading, and
        writes the status report, if those are due.
        """
        self._poller.run_before_read()
        by_operator = self.is_paused_by_operator()
        if self._timer.is_due():
            self._timer.reset(LIMITS_SECONDS)
            self._check_limits()
        return self.too_many_dead or by_operator

    def _check_limits(self) -> None:
        settings = self._settings
        name = self._consumer.name
        dead = self._count_dead_letters()
        waiting = self._count_retries()
        before = self.too_many_dead, self.too_many_retries
        self.too_many_dead = self._must_pause(dead, settings.dead_letter_limit, "dead_letters")
        self.too_many_retries = self._must_pause(waiting, settings.max_waiting, "waiting")
        self._log_status(before)
        is_copy_failing = self._check_copied_topics()
        reasons = self.paused_topics.values()
        by_dead_letters = self.too_many_dead or "dead_letters" in reasons
        by_retries = self.too_many_retries or "waiting" in reasons
        self._observe(Paused(name, by_dead_letters, by_retries))
        pause = self._operator.pause
        self._observe(OperatorPause(name, pause.seconds if pause else None))
        self._reporter.report(self._reason(), self.paused_topics, bool(dead or waiting or is_copy_failing), pause)

    def _reason(self) -> str | None:
        """Return why no topic is read, if none is."""
        topics = set(self._consumer.topics)
        if self.too_many_dead or topics.issubset(self.topics_with_too_many_dead):
            return "dead_letters"
        if self.too_many_retries or topics.issubset(self.paused_topics):
            return "waiting"
        return None

    def _check_copied_topics(self) -> bool:
        """Pause or resume each copied topic, and return whether any has a failure that counts."""
        topics = self._copied_topics
        if not topics:
            return False
        settings = self._settings
        ledger = self._gateway.ledger
        dead = Counter[str]()
        if self._poller.found.has_recent_dead_letters and settings.dead_letter_limit:
            dead = self._gateway.query(ledger.dead_letters.count_by_topic, settings.dead_letter_window_seconds, topics)
        waiting = Counter[str]()
        if self._poller.found.has_waiting:
            waiting = self._gateway.query(ledger.retries.count_by_topic, topics)
        self.topics_with_too_many_dead = topics_at_limit(dead, settings.dead_letter_limit)
        paused = dict.fromkeys(topics_at_limit(waiting, settings.max_waiting), "waiting")
        paused |= dict.fromkeys(self.topics_with_too_many_dead, "dead_letters")
        self._log_topics(paused)
        self.paused_topics = paused
        return bool(dead or waiting)

    def _count_dead_letters(self) -> Counter[str | None]:
        if not self._poller.found.has_recent_dead_letters:
            return Counter()
        count_recent = self._gateway.ledger.dead_letters.count_recent
        settings = self._settings
        return self._gateway.query(
            count_recent, settings.dead_letter_window_seconds, settings.dead_letter_limit, self._copied_topics
        )

    def _count_retries(self) -> Counter[str | None]:
        if not self._poller.found.has_waiting:
            return Counter()
        return self._gateway.query(self._gateway.ledger.retries.count, self._settings.max_waiting, self._copied_topics)

    def _must_pause(self, failures: Counter[str | None], limit: int, reason: str) -> bool:
        """Return whether a limit pauses the consumer. Warn if it was reached but does not."""
        effect = limit_effect(failures.total(), limit, is_exempt=has_several_job_types(self._consumer))
        if effect == "warning" and self._limit_log.allows(reason):
            [(type, count)] = failures.most_common(1)
            name = self._consumer.name
            setting = limit_setting(reason)
            state = "retrying" if reason == "waiting" else "dead-lettered"
            _log.warning(
                "consumer %(name)s has reached %(setting)s, but keeps running for its other job types: %(count)d of "
                "%(limit)d %(state)s jobs have the type %(type)r. Inspect them with: consumer status %(name)s",
                {"name": name, "setting": setting, "count": count, "limit": limit, "state": state, "type": type},
                extra={"action": "limit_reached", "reason": reason, "type": type},
            )
        return effect == "pause"

    def _log_topics(self, paused: dict[str, str]) -> None:
        name = self._consumer.name
        self._topic_log.retain(paused.items())
        for topic, reason in paused.items():
            if self._topic_log.allows((topic, reason)):
                _log.error(
                    "consumer %(name)s has paused the copied topic %(topic)s, which has reached %(setting)s. Inspect "
                    "its failures with: consumer status %(name)s",
                    {"name": name, "topic": topic, "setting": limit_setting(reason)},
                    extra={"action": "paused", "reason": reason, "topic": topic},
                )
        for topic in self.paused_topics.keys() - paused.keys():
            extra = {"action": "paused", "reason": None, "topic": topic}
            _log.warning("consumer %s resumed topic %s", name, topic, extra=extra)

    def _log_status(self, before: tuple[bool, bool]) -> None:
        settings = self._settings
        name = self._consumer.name
        now = (self.too_many_dead, self.too_many_retries)
        self._status_log.retain([now])
        if not (any(now) or any(before)) or not self._status_log.allows(now):
            return
        if self.too_many_dead:
            _log.error(
                "consumer %s is paused: %d dead letters within %g s (CONSUMER_DEAD_LETTER_LIMIT). Inspect them with: "
                "consumer dead list %s; it resumes when they are requeued, discarded or older than the window",
                name,
                settings.dead_letter_limit,
                settings.dead_letter_window_seconds,
                name,
                extra={"action": "paused", "reason": "dead_letters"},
            )
        if self.too_many_retries:
            _log.error(
                "consumer %s has paused reading: %d events are scheduled for retry (CONSUMER_MAX_WAITING). Inspect "
                "them with: consumer waiting %s; it resumes when fewer are waiting",
                name,
                settings.max_waiting,
                name,
                extra={"action": "paused", "reason": "waiting"},
            )
        if not any(now):
            _log.warning("consumer %s resumed", name, extra={"action": "paused", "reason": None})
