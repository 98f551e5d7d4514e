"""The problems in one consumer's status, which its own commands and doctor also report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from outbox.diagnostics.findings import Finding, error, warning
from outbox.diagnostics.judge import failures
from outbox.diagnostics.judge.copies import copy_problems
from outbox.diagnostics.judge.failures import causes, database_note, describe, in_state, total
from outbox.diagnostics.models import DEFAULT_THRESHOLDS, Thresholds
from outbox.text.counts import LowerBound, format_count
from outbox.transport import topic_of
from outbox.transport.reports import (
    HOOK_FAILED,
    LOST,
    LOST_APPLIED,
    MISSING_VERSION_CAUSES,
    NO_ORDER_REMEDY,
    SUMMARY_KEYS,
    SUMMARY_ROWS,
    VERSION_REUSED,
    ConsumerStatus,
    FailureSummary,
    GapSummary,
)

#: Only a deployment ends these waits. The others end with an earlier event, whose own failure is reported.
_AWAITS_DEPLOYMENT: Final = ("no_handler", "no_order", "payload")
#: The time allowed for deploying a consumer after its producer, in multiples of `Thresholds.max_age_seconds`.
_DEPLOYMENT_AGES: Final = 10


def consumer_problems(consumer: ConsumerStatus, thresholds: Thresholds = DEFAULT_THRESHOLDS) -> Iterator[Finding]:
    """Report a consumer's pause, failing events, dead letters, parked events, gaps, copies and absent outboxes."""
    name = consumer.name
    if consumer.is_refused:
        yield error(
            "database-copy",
            f"consumer {name} runs with two databases, and one of them is refused as a copy",
            "Run consumer doctor with either database to see which. If two services share this name, rename the "
            "consumer of the refused one. Otherwise stop the consumers of the copy, and give it "
            "its own REDIS_URL or OUTBOX_KEY_PREFIX.",
        ).about(name)
    if consumer.refused_topics:
        yield refused_outbox(name, consumer.refused_topics, database_note(consumer))
    if consumer.is_name_shared:
        yield warning(
            "name-shared",
            f"two services with different databases use the consumer name {name}, so each hides the other's failures",
            "Rename one of them. It then counts as a new consumer, so let it finish its events first.",
        ).about(name)
    if consumer.paused_at:
        yield operator_pause(consumer)
    for problem in _processing_problems(consumer, thresholds):
        yield replace(problem, what=problem.what + failures.report_age(consumer))


def _processing_problems(consumer: ConsumerStatus, thresholds: Thresholds) -> Iterator[Finding]:
    name, parked, dead = consumer.name, in_state(consumer, "parked"), in_state(consumer, "dead")
    retrying, dead_noun = in_state(consumer, "retrying"), failures.dead_noun(consumer)
    show_waiting = f"To see the errors, run `consumer waiting {name}`.{database_note(consumer)}"
    show_dead = f"To see the errors, run `consumer dead list {name}`.{database_note(consumer)}"
    failing = "was failing" if failures.describe_pause(consumer) or consumer.workers == 0 else "is failing"
    # If retries and dead-lettered jobs are one incident, only the problem that ranks first names its tasks and causes.
    is_one_incident = failures.task_causes(retrying) == failures.task_causes(dead) != set()
    if are_retries_failing := failures.are_retries_failing(consumer, thresholds):
        what = f"consumer {name} {failing} with {failures.describe_retries(consumer)}"
        yield error("consumer-failing", what, show_waiting).about(name, _topics(retrying))
    elif retrying:
        waiting = describe(retrying, failures.failure_noun(consumer), " awaiting retry")
        what = f"consumer {name} has {waiting}: {causes(retrying)}"
        if is_one_incident:
            what = f"consumer {name} also has {waiting}"
        yield warning("consumer-retrying", what, show_waiting).about(name, _topics(retrying))
    if dead:
        what = f"consumer {name} has {describe(dead, dead_noun)}: {causes(dead)}"
        if failures.are_dead_letters_failing(consumer, thresholds):
            what = f"consumer {name} {failing} with {causes(dead)}: {describe(dead, dead_noun)}"
        if is_one_incident and are_retries_failing:
            what = f"consumer {name} also has {describe(dead, dead_noun)}"
        yield error("dead-letters", what, _reason_advice(dead) + show_dead).about(name, _topics(dead))
    if limit := failures.describe_limit(consumer):
        yield error("consumer-paused", f"consumer {name} is {limit}", _limit_advice(consumer.paused)).about(name)
    for topic, pause in failures.describe_paused_topics(consumer).items():
        do = _limit_advice(consumer.paused_topics[topic])
        yield error("consumer-paused", f"in consumer {name}, {pause}", do).about(name, [topic])
    if failures.oldest(parked) > thresholds.max_age_seconds:
        report = error if _is_deployment_missing(consumer, thresholds) else warning
        yield report(
            "events-parked",
            f"consumer {name} has {describe(parked, f'parked {failures.failure_noun(consumer)}')}: {causes(parked)}",
            "They wait for a handler, whose module may not be imported; for an earlier version; or for earlier events "
            f"of their key, which may be slow, retrying or dead-lettered. {_reason_advice(parked)}"
            f"Run `consumer waiting {name}`.{database_note(consumer)}",
        ).about(name, _topics(parked))
    yield from _lost_events(consumer)
    yield from _failed_hooks(consumer)
    yield from reuse_problems(consumer)
    yield from copy_problems(consumer)
    yield from (gap_problem(gap).about(name, [topic_of(gap.stream)]) for gap in consumer.gaps)
    if consumer.is_current:
        for absent in consumer.absent_outboxes or ():
            yield warning("outbox-absent", absent.problem(name), absent.remedy).about(name, [absent.topic])


def _is_deployment_missing(consumer: ConsumerStatus, thresholds: Thresholds) -> bool:
    """Return whether events have waited for a suitable handler for longer than a deployment takes."""
    unhandled = [each for each in in_state(consumer, "parked") if each.cause in _AWAITS_DEPLOYMENT]
    return failures.oldest(unhandled) > _DEPLOYMENT_AGES * thresholds.max_age_seconds and not consumer.paused_at


def _limit_advice(reason: str | None) -> str:
    return "Fix the cause of the failures" + ("." if reason == "waiting" else ", then requeue the dead letters.")


def _topics(summaries: Iterable[FailureSummary]) -> list[str]:
    return [topic_of(each.stream) for each in summaries]


def _reason_advice(summaries: Iterable[FailureSummary]) -> str:
    reasons = {each.cause for each in summaries}
    advice = ""
    if "gap" in reasons:
        advice += f"{MISSING_VERSION_CAUSES}. "
    if "no_order" in reasons:
        advice += f"Events with a version need a stated order. {NO_ORDER_REMEDY}. "
    if VERSION_REUSED in reasons:
        advice += (
            "If events with reused versions lead to their key's current state in the producer, requeue them with "
            "--restart-sequence. Otherwise discard them, because they would overwrite a newer state. "
            "If an event's error names another tenant, follow that error instead. "
        )
    if "payload" in reasons:
        advice += "If a rejected payload is valid, it needs a worker whose handler accepts it. "
    return advice


def reuse_problems(consumer: ConsumerStatus) -> Iterator[Finding]:
    """Report the keys whose versions were reused without leaving a dead letter."""
    for reuse in consumer.reused_versions:
        count = LowerBound(reuse.count) if reuse.count >= SUMMARY_ROWS else reuse.count
        keys = ", ".join(map(repr, reuse.keys))
        if count > len(reuse.keys):
            keys += ", …"
        report = error if reuse.is_outdated else warning
        state = "lacks the last recorded state of" if reuse.is_outdated else "may have outdated state for"
        yield report(
            "version-reused",
            f"consumer {consumer.name} {state} {format_count(count, 'key')} of topic "
            f"{reuse.topic}, whose versions were reused: {keys}",
            "Make the producer keep increasing a key's version, even after a deletion. Then record each key's state "
            "with a version above all its earlier ones, which ends this report.",
        ).about(consumer.name, [reuse.topic])


def _lost_events(consumer: ConsumerStatus) -> Iterator[Finding]:
    name, cause = consumer.name, "that the outbox's database lost in a failover or restore"
    if applied := [each for each in consumer.failures if each.cause == LOST_APPLIED]:
        keys = sorted({key for each in applied for key in each.keys})
        named = ", ".join(map(repr, keys[:SUMMARY_KEYS])) + (", …" if len(keys) >= SUMMARY_KEYS else "")
        yield error(
            "events-lost",
            f"consumer {name} has applied {format_count(total(applied), 'event')} {cause}"
            + (f"; keys: {named}" if keys else ""),
            f"Run `consumer reconcile --repair`, and list them with `consumer dead list {name} --reason "
            f"{LOST_APPLIED}`. Undo their effects or repeat the changes in the producer, then discard them."
            + database_note(consumer),
        ).about(name)
    if unapplied := [each for each in consumer.failures if each.cause == LOST]:
        yield error(
            "events-lost",
            f"consumer {name} has dead-lettered {format_count(total(unapplied), 'event')} {cause}",
            f"List them with `consumer dead list {name} --reason {LOST}`. Repeat the changes in the producer if they "
            f"are needed, then discard them.{database_note(consumer)}",
        ).about(name)


def _failed_hooks(consumer: ConsumerStatus) -> Iterator[Finding]:
    name = consumer.name
    if notices := [each for each in consumer.failures if each.cause == HOOK_FAILED]:
        applied = describe(notices, failures.failure_noun(consumer), " with a failed commit hook")
        yield error(
            "hook-failed",
            f"consumer {name} has applied {applied}",
            f"List the notices with `consumer dead list {name} --reason {HOOK_FAILED}`. Hooks are not retried, so do "
            f"their work yourself, then discard the notices.{database_note(consumer)}",
        ).about(name, _topics(notices))


def refused_outbox(name: str, topics: list[str], note: str = "") -> Finding:
    """Report that a worker applies nothing, because another outbox than before publishes these topics."""
    return error(
        "outbox-refused",
        f"consumer {name} refuses the outbox that publishes {', '.join(topics)}, because another one has fed its "
        "database",
        "Check the REDIS_URL and OUTBOX_KEY_PREFIX of its workers. If the producer's database was recreated, run "
        f"`consumer adopt {name}`.{note}",
    ).about(name, topics)


def operator_pause(consumer: ConsumerStatus) -> Finding:
    """Report an operator's pause. It is only a warning, because it is deliberate."""
    return warning(
        "operator-pause",
        f"consumer {consumer.name} is {failures.describe_operator_pause(consumer)}",
        f"It processes nothing until you run `consumer resume {consumer.name}`.{database_note(consumer)}",
    ).about(consumer.name)


def gap_problem(gap: GapSummary) -> Finding:
    """Report a range of events that a consumer's database may lack."""
    if gap.condition in ("stalled", "needs_start", "expired"):
        return error("consumer-gap", gap.problem, gap.remedy)
    return warning("consumer-gap", gap.problem, gap.remedy)
