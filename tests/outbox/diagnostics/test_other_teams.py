"""A team's status gives no advice about a queue or a topic of another team on the same Redis."""

from dataclasses import replace

import pytest

from outbox.diagnostics.judge.problems import problems
from outbox.transport import QueueState
from tests.outbox.diagnostics.sites import overview, producer, report, reports, subscriber, tables

QUEUE = "queue/mail"
WAITING_JOBS = QueueState("mail", {"ready": 4, "running": 0, "delayed": 0}, 0, 600.0, None, "mailer")
STOPPED = reports(report(), report("mailer", [QUEUE], reported_seconds=600.0))


@pytest.mark.parametrize(
    ("changes", "is_reported"),
    [
        ({"published": {QUEUE: True}}, False),
        ({"published": {QUEUE: False}}, True),
        ({"published": {QUEUE: True}, "ledger": tables(QUEUE)}, True),
        ({"published": {}}, True),
    ],
    ids=["another outbox's", "this outbox's", "read here", "enqueued directly"],
)
def test_queue_of_a_stopped_consumer(changes, is_reported):
    facts = producer(queues=[WAITING_JOBS], reports=STOPPED, **changes)
    assert ("consumer-absent" in [each.code for each in problems(overview(facts))]) == is_reported


def test_misspelt_topic_of_a_third_team():
    facts = subscriber(reports=reports(report(), report("search", ["ordres"])))
    assert problems(overview(replace(facts, outbox=replace(producer().outbox, heads=[], groups={})))) == []
