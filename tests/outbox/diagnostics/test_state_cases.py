"""The consumers' states that follow from a site's facts."""

import pytest

from outbox.cli.status_text import check_lines, status_lines
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.judge.states import backlogs, consumer_states, state_without_outbox
from tests.outbox.diagnostics.sites import (
    PAUSED_AT,
    QUEUE,
    TOPIC,
    emptied,
    failures,
    gaps,
    overview,
    producer,
    queue,
    report,
    reporting,
    reports,
    subscriber,
    tables,
    unavailable,
)


def silent(seconds, **fields):
    """Return a producer whose consumer has no checkpoints, and has neither polled nor reported for a while."""
    return producer(workers=None, idle=seconds, consumer={"reported_seconds": seconds}, **fields)


PAUSE = {"paused_at": PAUSED_AT, "paused_by": "deploy", "pause_reason": "upgrade"}
LEFT = producer(age=300, idle=300, consumer={"topics": ["clicks"]}, published={"clicks": False})
DEAD_JOB = queue(consumer={"failures": failures("dead", stream=QUEUE)})

#: The facts, the consumer's state, and words of its explanation.
CASES = {
    "idle": (producer(), "running", "No backlog."),
    "idle subscriber": (subscriber(), "running", "No backlog."),
    "backlog of 10 s": (producer(age=10), "running", "3 unprocessed events, oldest 10 s."),
    "backlog of 11 s": (producer(age=11), "catching up", "3 unprocessed events, oldest 11 s."),
    "foreign backlog": (subscriber(age=11), "catching up", "3 unprocessed events"),
    "backlog in a topic that it has left": (LEFT, "running", "No backlog."),
    "ready jobs": (queue(ready=2, running=1, oldest=11), "catching up", "3 unprocessed jobs"),
    "delayed jobs": (queue(delayed=3, due=60, age=300), "running", "No backlog."),
    "long job": (queue(running=1, workers=None, idle=300, reports=reports()), "running", "1 unprocessed job"),
    "stopped": (producer(workers=0), "absent", "No worker is running; no backlog"),
    "stopped after failures": (
        producer(workers=0, consumer={"failures": failures("retrying", 12)}),
        "absent",
        "12 waiting events, as a worker last reported 1 s ago",
    ),
    "stopped, and Redis has lost its stream": (emptied(subscriber()), "absent", "its backlog is unknown"),
    "silent for 10 s": (silent(10, age=30), "catching up", "3 unprocessed events"),
    "silent for 11 s": (silent(11, age=30), "failing", "stopped responding"),
    "silent for 60 s without a backlog": (silent(60), "running", "No backlog."),
    "silent for 61 s": (silent(61), "absent", "No worker is running"),
    "polls without a report": (producer(workers=None, idle=60, reports=reports()), "running", "No backlog."),
    "slow handler with a current report": (producer(age=300, idle=300), "catching up", "oldest 5 min"),
    "slow handler with an old report": (
        producer(age=300, idle=300, consumer={"reported_seconds": 300}),
        "failing",
        "slow or hanging",
    ),
    "9 retries": (reporting(failures=failures("retrying", 9)), "running", "No backlog; 9 waiting events."),
    "10 retries": (reporting(failures=failures("retrying", 10)), "failing", "Failing with TimeoutError: 10 events"),
    "10 retries of a task": (
        queue(consumer={"failures": failures("retrying", 10, stream=QUEUE, types=["send"])}),
        "failing",
        "TimeoutError in task send: 10 jobs",
    ),
    "old dead letter": (reporting(failures=failures("dead")), "running", "No backlog; 1 dead letter."),
    "old dead-lettered job": (DEAD_JOB, "running", "No backlog; 1 dead-lettered job."),
    "10 recent dead letters": (reporting(failures=failures("dead", 10, recent=10)), "failing", "10 dead letters"),
    "operator's pause": (reporting(**PAUSE), "paused", f"Paused by deploy since {PAUSED_AT}: upgrade."),
    "operator's pause without workers": (producer(workers=0, consumer=PAUSE), "paused", "last reported 1 s ago"),
    "operator's pause without Redis": (unavailable(ledger=tables(**PAUSE)), "paused", "Paused by deploy"),
    "limit of dead letters": (reporting(paused="dead_letters"), "paused", "CONSUMER_DEAD_LETTER_LIMIT"),
    "limit of waiting events": (
        reporting(paused="waiting", failures=failures("retrying", 10)),
        "paused",
        "CONSUMER_MAX_WAITING",
    ),
    "limit, and stopped since": (producer(workers=0, consumer={"paused": "waiting"}), "absent", "No worker"),
    "Redis is down": (unavailable(), "failing", "Redis is unavailable"),
    "refused as a copy": (producer(workers=0, consumer={"refused_seconds": 1}), "failing", "refused as a copy"),
    "backfill": (producer(age=300, consumer={"gaps": gaps("backfilling")}), "backfilling", "gap is backfilling"),
    "stalled backfill": (reporting(gaps=gaps("stalled")), "failing", "gap is stalled"),
    "expired gap": (reporting(gaps=gaps("expired")), "failing", "gap is expired"),
    "skipped gap": (reporting(gaps=gaps("skipped")), "running", "No backlog."),
}


@pytest.mark.parametrize(("facts", "expected", "words"), CASES.values(), ids=CASES)
def test_state(facts, expected, words):
    [state] = consumer_states(overview(facts).status)
    assert state.state == expected
    assert words in state.detail


@pytest.mark.parametrize(
    ("facts", "expected"),
    [(producer(workers=2), 2), (producer(workers=0), 0), (silent(60), None), (silent(61), 0), (unavailable(), None)],
    ids=["checkpoints", "stopped", "only a report", "old report", "Redis is down"],
)
def test_workers(facts, expected):
    assert [state.workers for state in consumer_states(overview(facts).status)] == [expected]


def test_state_without_a_readable_outbox_has_failures_but_no_backlog():
    state = state_without_outbox(report(failures=failures("dead", 2) + failures("parked", 3)))
    assert (state.state, state.backlog, state.dead, state.waiting) == ("running", None, 2, 3)


#: The facts, and the first line of `outbox status --check`.
VERDICTS = {
    "healthy": (producer(age=1), "events are flowing"),
    "warning": (queue(running=1, orphaned=1), "no errors (1 warning)"),
    "delay": (producer(age=40), "no errors, but work has waited 40 s for consumer store"),
    "stopped": (producer(workers=0), "no errors, but consumer store is absent"),
    "killed": (silent(20, age=30), "no errors, but consumer store is failing"),
    "postponed": (
        reporting(failures=failures("postponed")),
        "no errors, but consumer store has work that is retrying or parked",
    ),
    "unowned queue": (queue(ready=2, oldest=1, is_owned=False), "no errors, but queue mail has 2 jobs and no consumer"),
    "no relay": (producer(outbox={"relays": 0}), "no errors, but no relay is connected (1 warning)"),
}


@pytest.mark.parametrize(("facts", "expected"), VERDICTS.values(), ids=VERDICTS)
def test_events_are_flowing_only_without_a_delay_or_a_warning(facts, expected):
    found = overview(facts)
    lines = check_lines(problems(found), consumer_states(found.status), backlogs(found.status))
    assert next(lines) == f"ok    {expected}"


@pytest.mark.parametrize(
    ("facts", "words"),
    [
        (producer(outbox={"unsealed": {TOPIC: (1, 1.0)}}), "1 event awaiting a relay"),
        (queue(ready=3, age=1), "group store: has unacknowledged jobs"),
        (queue(), "group store: all jobs acknowledged"),
    ],
)
def test_status_describes_progress_without_batch_numbers(facts, words):
    assert words in "\n".join(status_lines(overview(facts)))
