"""The steps of a trace that follow from an event's facts."""

from dataclasses import replace

import pytest

from outbox.diagnostics.facts import DeliveryFacts, TraceFacts
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.judge.status import judge_status
from outbox.diagnostics.judge.trace import judge_trace, with_reported_outcomes
from outbox.diagnostics.judge.trace_report import Trace
from outbox.errors import TransportError
from outbox.extension import FailureRecord, KeyVersion, LedgerRow, PastFailure
from outbox.store import DelayedCopy, StoredPause
from outbox.transport import DeliveryState, JobState
from outbox.transport.reports import ReuseSummary
from tests.outbox.diagnostics.events import ID, OTHER_ID, ago, batch, event, outcomes
from tests.outbox.diagnostics.sites import (
    NAME,
    PAUSED_AT,
    QUEUE,
    TOPIC,
    gaps,
    producer,
    queue,
    reporting,
    subscriber,
    tables,
    with_outbox,
)


def in_redis(delivered=True, by=None):
    return DeliveryFacts(published_batch=5, entry="1000-0", standings=[DeliveryState(NAME, delivered, by, 3.0, 2)])


ACKNOWLEDGED = in_redis()
UNDELIVERED = in_redis(delivered=False)
TRIMMED = DeliveryFacts(published_batch=5)
UNPUBLISHED = DeliveryFacts(published_batch=4)
NOT_IN_REDIS = DeliveryFacts()
DOWN = DeliveryFacts(TransportError("down", "ConnectionError"))
STOPPED = producer(workers=0)


def traced(delivery=ACKNOWLEDGED, *, site=None, acked=4, reported=None, shared=None, **rows):
    """Return the trace of an event of batch 5. The consumer's tables are readable, unless it has `reported`.

    Args:
        site: The facts of the status.
        acked: The group's last acknowledged batch in PostgreSQL, or None if there is no group.
        shared, rows: Fields of `TraceFacts` and of `Trace`.
    """
    stored = Trace(ID, ago(0), "public", **{"event": event(), "sealed": True, "batch": batch(), "stream": TOPIC} | rows)
    groups = {} if acked is None else {stored.stream: {NAME: acked}}
    facts = TraceFacts(**{"groups": groups, "readable": [] if reported else [NAME]} | (shared or {}))
    status = judge_status(site or producer())
    trace = judge_trace(stored, delivery, facts, status, consumer_states(status))
    return with_reported_outcomes(trace, reported) if reported else trace


def unsealed(age, relays):
    return traced(NOT_IN_REDIS, event=event(age), sealed=False, batch=None, relays=relays)


def absent(delivery=NOT_IN_REDIS, **fields):
    """Return the trace of an event that is not in the outbox."""
    return traced(delivery, **{"event": None, "sealed": False, "batch": None, "stream": None} | fields)


def ledger(outcome="applied"):
    return [LedgerRow(NAME, outcome, ago(50))]


def failure(reason="failed", error_class="KeyError", **fields):
    return [FailureRecord(NAME, 7, TOPIC, reason, 2, error_class, error_class, ago(50), ago(40), None, **fields)]


def history(action, reason="rejected"):
    return [PastFailure(NAME, reason, 1, "Reject", None, ago(50), action, ago(40))]


def stale(version, event_id=OTHER_ID, *, age=10, is_reused=False, skipped=(), type="saved"):
    """Return the trace of a skipped event of version 2, whose key got `version` from an event of this age."""
    current = KeyVersion(NAME, TOPIC, type, version, event_id, ago(age), is_reused, list(skipped))
    return traced(ledger=ledger("stale"), shared={"versions": [current]})


def job(status):
    state = JobState("mail", ID, status, ago(1), ago(2), ago(-60), "normal", 1, "one", None, None, None, {})
    return DeliveryFacts(published_batch=5, job=state)


def traced_job(delivery, **fields):
    return traced(delivery, **{"site": queue(), "event": event(topic=QUEUE), "stream": QUEUE} | fields)


def delayed_event(late_seconds, relays=1):
    row = DelayedCopy(TOPIC, ago(100), ago(late_seconds), "saved", "k", None, 2, late_seconds)
    return absent(stream=TOPIC, delayed=row, relays=relays)


DELAYED = DelayedCopy(QUEUE, ago(100), ago(-86_400), "mail", None, None, 2, -86_400)

#: By place, the trace, and the state and words of its last step there, including the advice.
CASES = {
    "outbox": {
        "recorded": (traced(), "done", "recorded at position 1"),
        "long-delayed job": (traced_job(job("delayed"), delayed=DELAYED), "done", "kept in outbox_delayed"),
        "unknown": (absent(), "unknown", "may not have committed, another outbox"),
        "unknown, perhaps expired": (absent(kept_since=ago(10)), "unknown", "may predate the oldest retained event"),
        "search ended early": (absent(searched=False), "unknown", "larger --seconds"),
        "expired": (
            absent(ledger=ledger(), site=producer(ledger=tables()), kept_since=ago(10)),
            "done",
            "no longer in",
        ),
        "perhaps of a retired outbox": (absent(ledger=ledger(), outbox="eu"), "unknown", "either another outbox"),
        "of a named outbox": (absent(dead=failure(), foreign_stream=f"{TOPIC}:outbox=us"), "unknown", "in outbox us"),
        "of the unnamed outbox": (absent(dead=failure(), foreign_stream=TOPIC, outbox="eu"), "unknown", "the unnamed"),
        **{
            f"foreign, {kind}": (
                absent(ledger=ledger(), site=site, kept_since=ago(10), **rows),
                "unknown",
                "recorded in another database's outbox",
            )
            for kind, site, rows in [
                ("no outbox", subscriber(), {"has_outbox": False}),
                ("unused outbox", with_outbox(subscriber(), is_used=False), {}),
                ("outbox", with_outbox(subscriber()), {}),
                ("named outbox", with_outbox(subscriber(), name="eu"), {"outbox": "eu"}),
            ]
        },
    },
    "relay": {
        "no relay": (unsealed(1, relays=0), "wrong", "no relay is connected"),
        "unsealed for 4 s": (unsealed(4, relays=1), "open", "shortly"),
        "unsealed for 5 s": (unsealed(5, relays=1), "wrong", "check the relay's log"),
        "behind a pooler": (unsealed(4, relays=None), "open", "check that a relay is running"),
        "delayed": (delayed_event(-60, relays=0), "open", "waiting until it is due at"),
        "due for 4 s": (delayed_event(4), "open", "due since"),
        "due for 5 s": (delayed_event(5), "wrong", "overdue by 5 s"),
        "due without a relay": (delayed_event(1, relays=0), "wrong", "no relay is connected"),
        "sealed": (traced(), "done", "picked up by the relay"),
        "deleted batch": (traced(TRIMMED, batch=None), "done", "retention has since deleted"),
    },
    "stream": {
        "search timed out": (traced(replace(TRIMMED, stream_searched=False)), "unknown", "timed out"),
        "published": (traced(), "done", "entry 1000-0 of stream orders"),
        "trimmed": (traced(TRIMMED), "done", "since removed"),
        "unpublished for 4 s": (traced(UNPUBLISHED, batch=batch(age=4)), "open", "shortly"),
        "unpublished for 5 s": (traced(UNPUBLISHED, batch=batch(age=5)), "wrong", "the relay's log"),
        "paused": (traced(UNPUBLISHED, shared={"pauses": {TOPIC: StoredPause("memory", 1)}}), "wrong", "(memory)"),
        "lost after it was acknowledged": (traced(NOT_IN_REDIS, acked=5), "done", "lost from stream orders"),
        "lost without a group": (traced(NOT_IN_REDIS, acked=None), "wrong", "not published yet"),
        "Redis is down": (traced(DOWN), "unknown", "check that Redis is available"),
    },
    "queue": {
        "ready": (traced_job(job("ready")), "open", "waiting for a worker"),
        "running": (traced_job(job("running")), "open", "running on one"),
        "delayed": (traced_job(job("delayed")), "open", "delayed until"),
        "completed": (traced_job(job("completed")), "done", "completed"),
        "dead": (traced_job(job("failed")), "wrong", "job of queue mail: dead"),
        "only its copy remains": (traced_job(TRIMMED, delayed=DELAYED), "open", "the relay republishes it"),
        "only its copy can be read": (traced_job(DOWN, delayed=DELAYED), "unknown", "down"),
    },
    "consumer": {
        "none yet": (traced(TRIMMED, acked=None), "open", "no consumer has subscribed"),
        "unknown without an outbox": (absent(site=subscriber(), has_outbox=False), "unknown", "has a record of it"),
        "undelivered": (traced(UNDELIVERED), "open", "not yet delivered to store, which is running"),
        "undelivered, stopped": (traced(UNDELIVERED, site=STOPPED), "wrong", "which is absent"),
        "undelivered, paused": (traced(UNDELIVERED, site=reporting(paused_at=PAUSED_AT)), "wrong", "which is paused"),
        "undelivered, failing": (traced(UNDELIVERED, site=reporting(gaps=gaps("stalled"))), "wrong", "is failing"),
        "Redis overrides stored progress": (traced(UNDELIVERED, acked=5), "open", "not yet delivered"),
        "ready job, stopped": (traced_job(job("ready"), site=queue(workers=0)), "wrong", "which is absent"),
        "group lost from Redis": (
            traced(TRIMMED, site=STOPPED, reported=replace(outcomes(), reports={})),
            "wrong",
            "no acknowledgement is recorded from store, which is absent",
        ),
        "pending": (traced(in_redis(by="one")), "open", "pending in group store: claimed by one for 3 s, delivered 2"),
        "applied but pending": (traced(in_redis(by="one"), ledger=ledger()), "open", "not acknowledged yet"),
        "applied": (traced(ledger=ledger()), "done", "applied by store"),
        "acknowledged without a row": (traced(), "unknown", "whose ledger has no row"),
        "ignored by name": (traced(site=reporting(ignored_types=["saved"])), "done", "which ignores this type"),
        "ignored with others": (traced(site=reporting(ignored_types=["*"])), "done", "which ignores this type"),
        "handled, while others are ignored": (
            traced(site=reporting(handled_types=["saved"], ignored_types=["*"])),
            "unknown",
            "whose ledger has no row",
        ),
        "in the ledger, and ignored since a split": (
            traced(ledger=ledger(), site=reporting(ignored_types=["*"])),
            "done",
            "applied or skipped by store, which now ignores this type",
        ),
        "ignored, but undelivered": (traced(UNDELIVERED, site=reporting(ignored_types=["*"])), "open", "not yet"),
        "acknowledged and trimmed": (traced(TRIMMED, acked=5), "unknown", "whose ledger has no row"),
        "acknowledged in a deleted batch": (traced(TRIMMED, batch=None), "unknown", "whose ledger has no row"),
        "unreadable database": (traced(shared={"readable": []}), "unknown", "its database is not available here"),
        "in a skipped gap": (
            traced(TRIMMED, acked=5, site=reporting(gaps=gaps("skipped", through=5))),
            "wrong",
            "gap is skipped",
        ),
        "in a backfill": (
            traced(TRIMMED, acked=5, site=reporting(gaps=gaps("backfilling", through=5))),
            "open",
            "gap is backfilling",
        ),
        "after a gap": (traced(TRIMMED, acked=5, site=reporting(gaps=gaps("skipped", through=4))), "unknown", "no row"),
        "retrying": (
            traced(ledger=ledger("waiting"), waiting=failure()),
            "open",
            "retry by store, 2 attempts: KeyError",
        ),
        "retrying, stopped": (traced(waiting=failure(), site=STOPPED), "open", "the consumer is absent"),
        "no handler": (traced(waiting=failure("no_handler", None)), "open", "until it has a handler"),
        "unreadable payload": (
            traced(waiting=failure("no_handler", "PayloadMismatch")),
            "open",
            "can read its payload",
        ),
        "missing version": (traced(waiting=failure("gap", awaited_version=1)), "open", "waiting for version 1"),
        "blocked key": (
            traced(waiting=failure("key_blocked", blocked_by=OTHER_ID)),
            "open",
            f"behind event {OTHER_ID}",
        ),
        "dead": (traced(ledger=ledger("dead"), dead=failure("attempts")), "wrong", "dead requeue store --id 7"),
        "discarded": (traced(ledger=ledger("dead"), history=history("discarded")), "past", "discarded for store"),
        "failed hook": (traced(ledger=ledger("applied"), dead=failure("hook_failed")), "wrong", "discard store --id 7"),
        "discarded notice": (traced(history=history("discarded", "hook_failed")), "past", "notice was discarded"),
        "dead letter has expired": (traced(ledger=ledger("dead")), "past", "has been discarded or has expired"),
        "requeued and applied": (traced(ledger=ledger(), history=history("requeued")), "done", "applied by store"),
        "stale": (stale(3), "done", f"the key is now at version 3, from event {OTHER_ID}"),
        "stale across types": (stale(3, type=None), "done", "now at version 3"),
        "stale, with another type's version": (stale(3, type="viewed"), "done", "this version or a later one"),
        "stale, and reset since": (stale(1), "done", "this version or a later one"),
        "stale repeat": (stale(2, ID), "done", "had already applied this event"),
        "stale after an operator's skip": (stale(3, skipped=[(2, 2)]), "done", "an operator had skipped version 2"),
        "current version reused": (stale(2, is_reused=True), "wrong", "version 2 was reused"),
        "earlier version reused": (stale(3, age=101, is_reused=True), "wrong", "version 2 was reused"),
        "late beside a reuse": (stale(3, age=99, is_reused=True), "done", "now at version 3"),
        "stale job": (traced_job(TRIMMED, ledger=ledger("stale")), "done", "the job had expired"),
        "reported as finished": (traced(reported=outcomes()), "done", "finished by store"),
        "reported as finished, and redelivered": (traced(in_redis(by="one"), reported=outcomes()), "done", "finished"),
        "reported before it stopped": (traced(reported=outcomes(), site=STOPPED), "done", "last reported 1 s ago"),
        "reported with a reused version": (
            traced(reported=outcomes(reused_versions=[ReuseSummary(TOPIC, 1, ["tea"])])),
            "wrong",
            "reused version of this key",
        ),
        "reported as waiting": (traced(reported=outcomes(failed="waiting")), "open", "its team can run"),
        "reported as dead": (traced(reported=outcomes(failed="dead")), "wrong", "dead-lettered by store"),
        "reported as discarded": (traced(reported=outcomes(failed="discarded")), "wrong", "then discarded"),
        "reported start after it": (traced(reported=outcomes(started=1)), "past", "only in a replay"),
        "acknowledged since the report": (traced(reported=outcomes(through=4)), "unknown", "do not cover the event"),
        "undelivered since the report": (
            traced(UNDELIVERED, reported=outcomes(through=4)),
            "open",
            "not yet delivered",
        ),
        "tables override the report": (traced(reported=outcomes(), dead=failure()), "wrong", "as number 7"),
    },
}


@pytest.mark.parametrize("place", CASES)
def test_steps(place):
    for name, (trace, state, words) in CASES[place].items():
        *_, step = (each for each in trace.steps if each.place == place)
        assert step.state == state, name
        assert words in f"{step.text}; {step.do}", name


@pytest.mark.parametrize(
    ("trace", "expected"),
    [
        (traced(ledger=ledger()), "outbox relay stream consumer"),
        (traced(ledger=ledger("dead"), dead=failure()), "outbox relay stream consumer"),
        (traced_job(job("ready")), "outbox relay queue"),
        (absent(job("ready")), "queue queue"),
        (absent(), "outbox"),
        (delayed_event(-60), "outbox relay"),
        (traced(ledger=ledger(), delayed=delayed_event(-60).delayed), "outbox relay relay stream consumer"),
    ],
    ids=["applied", "dead", "job", "job that bypassed the outbox", "unknown", "delayed", "delayed again"],
)
def test_no_step_is_missing_or_repeated(trace, expected):
    assert [step.place for step in trace.steps] == expected.split()
