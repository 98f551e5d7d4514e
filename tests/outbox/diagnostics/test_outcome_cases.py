"""What a consumer's report says about an event of batch 5, which was sealed 100 seconds ago."""

from dataclasses import replace

import pytest

from outbox.diagnostics.judge.reported_outcomes import describe_decided, describe_undecided, reported_outcome
from outbox.transport.reports import ReuseSummary
from tests.outbox.diagnostics.events import batch, event, outcomes
from tests.outbox.diagnostics.sites import NAME, TOPIC, report

FINISHED = "finished by store"
NOT_YET = "its reports do not cover the event yet"
UNLISTED = "its report lists only the newest failures, and cannot rule out this one"

#: The facts, the outcome's state and its description.
CASES = {
    "last complete batch": (outcomes(through=5), "finished", FINISHED),
    "first incomplete batch": (outcomes(through=4), "after", NOT_YET),
    "first complete batch": (outcomes(after=4), "finished", FINISHED),
    "before the complete batches": (outcomes(after=5, through=9), "before", "its reports begin after the event"),
    "another lane": (outcomes(stream=f"{TOPIC}:1"), "after", NOT_YET),
    "another outbox": (outcomes(outbox="eu"), "after", NOT_YET),
    "named outbox": (outcomes(outbox="eu", stream=f"{TOPIC}:outbox=eu"), "finished", FINISHED),
    "another history of the outbox": (outcomes(label="lost"), "after", NOT_YET),
    "ignored type": (outcomes(ignored_types=["saved"]), "finished", f"{FINISHED}, which ignores this type"),
    "other types are ignored": (outcomes(ignored_types=["*"]), "finished", f"{FINISHED}, which ignores this type"),
    "handled, and other types are ignored": (
        outcomes(handled_types=["saved"], ignored_types=["*"]),
        "finished",
        FINISHED,
    ),
    "another type is ignored": (outcomes(ignored_types=["viewed"]), "finished", FINISHED),
    "waiting": (outcomes(failed="waiting"), "waiting", "waiting in store (KeyError)"),
    "dead": (outcomes(failed="dead"), "dead", "dead-lettered by store (KeyError)"),
    "dead in an incomplete batch": (outcomes(failed="dead", through=4), "dead", "dead-lettered by store (KeyError)"),
    "discarded": (outcomes(failed="discarded"), "discarded", "dead-lettered by store (KeyError), and then discarded"),
    "list reaches the batch": (outcomes(listed=100.5), "finished", FINISHED),
    "list reaches it only within the error of its age": (outcomes(listed=100), "unlisted", UNLISTED),
    "short list in an earlier report": (outcomes(listed=52, reported_seconds=50), "finished", FINISHED),
    "started before the event": (outcomes(started=101), "finished", FINISHED),
    "started after the event": (
        outcomes(started=99),
        "before_start",
        'published before store first started, with start="latest"',
    ),
    "report of 60 s ago": (outcomes(reported_seconds=60), "finished", FINISHED),
    "report of 61 s ago": (
        outcomes(reported_seconds=61),
        "finished",
        f"{FINISHED}, as a worker last reported 61 s ago",
    ),
    "old report from before the event": (
        outcomes(through=4, reported_seconds=600),
        "after",
        "its last report, from 10 min ago, does not cover the event",
    ),
    "no report": (replace(outcomes(), reports={}), "unreported", "Redis has no report from it"),
    "no outcomes": (
        replace(outcomes(), reports={NAME: (report(), None)}),
        "unsupported",
        "its worker reports no outcomes, as when its role may not read failure_history",
    ),
}


def judge(facts, *, is_stopped=False):
    return reported_outcome(facts, NAME, event(), TOPIC, batch(), is_stopped)


@pytest.mark.parametrize(("facts", "state", "text"), CASES.values(), ids=CASES)
def test_outcome(facts, state, text):
    outcome = judge(facts)
    assert (outcome.state, describe_decided(outcome, NAME) or describe_undecided(outcome)) == (state, text)


@pytest.mark.parametrize(("failed", "expected"), [(None, "before"), ("dead", "dead")])
def test_event_of_a_deleted_batch_is_known_only_if_it_failed(failed, expected):
    assert reported_outcome(outcomes(failed=failed), NAME, event(), TOPIC, None, False).state == expected


def test_report_of_a_stopped_consumer_shows_its_age():
    assert [judge(outcomes(), is_stopped=each).report_seconds for each in (False, True)] == [None, 1.0]


@pytest.mark.parametrize(
    ("topic", "key", "expected"), [(TOPIC, "tea", True), (TOPIC, "coffee", False), ("products", "tea", False)]
)
def test_reused_version_concerns_only_its_topic_and_key(topic, key, expected):
    assert judge(outcomes(reused_versions=[ReuseSummary(topic, 1, [key])])).is_key_reused == expected
