"""A Rehearsal delivers only what production would, and reports a topic or queue that seems to be a mistake."""

import pytest

from consumer import Consumer
from consumer.testing import Rehearsal
from outbox import Event, Job

pytestmark = pytest.mark.filterwarnings("error")

loyalty = Consumer("loyalty", topics=["orders"])
loyalty.on("placed")(lambda event: None)
loyalty.ignore("viewed")
mailer = Consumer("mailer", queues=["mail"])
mailer.job("receipt")(lambda job: None)


def event(topic, type="placed"):
    return Event(topic=topic, type=type, payload={})


def test_each_consumer_receives_its_own_part_of_a_capture():
    events = event("orders"), event("bets"), event("orders-v2", "other"), Job(queue="mail", type="receipt", payload={})
    assert list(map(Rehearsal(loyalty).deliver(*events).outcome, events)) == ["applied", None, None, None]
    assert list(map(Rehearsal(mailer).deliver(*events).outcome, events)) == [None, None, None, "applied"]


@pytest.mark.parametrize(
    ("consumer", "events", "message"),
    [
        (loyalty, [event("orders"), event("odrers")], "topic 'odrers'; did you mean topic 'orders'"),
        (mailer, [Job(queue="mails", type="receipt", payload={})], "queue 'mails'; did you mean queue 'mail'"),
        (mailer, [event("mail", "receipt")], "topic 'mail'; did you mean queue 'mail'"),
    ],
)
def test_likely_mistake_is_named(consumer, events, message):
    with pytest.raises(AssertionError, match=message):
        Rehearsal(consumer).deliver(*events)
    with pytest.warns(UserWarning, match=message) as caught:
        assert Rehearsal(consumer).deliver(*events, strict=False).outcome(events[-1]) is None
    assert caught[0].filename == __file__


def test_other_topics_are_skipped_even_if_no_event_remains():
    assert not Rehearsal(loyalty).deliver(event("payments"), Job(queue="mail", type="receipt", payload={})).outcomes
    assert not Rehearsal(mailer).deliver(event("orders")).outcomes


def test_no_events_and_ignored_types_are_no_mistake():
    assert not Rehearsal(loyalty).deliver().outcomes
    assert not Rehearsal(loyalty).deliver(event("pages", "viewed")).outcomes
