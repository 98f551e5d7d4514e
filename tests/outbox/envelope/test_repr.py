"""A field that a payload's class hides does not appear in the repr of an object that carries the payload."""

import dataclasses

import pydantic
import pytest

from consumer.testing import envelope
from consumer.testing.events import stream_fields
from outbox import Event, Job
from outbox.diagnostics.judge.trace_report import Trace
from outbox.transport import Delivery, JobState, Settled

HIDDEN = "person@shop.example"


class Model(pydantic.BaseModel):
    number: int
    email: str = pydantic.Field(repr=False)


@dataclasses.dataclass
class Dataclass:
    number: int
    email: str = dataclasses.field(repr=False)


@pytest.mark.parametrize("kind", [Model, Dataclass])
def test_event_shows_the_repr_of_its_payload(kind):
    payload = kind(number=7, email=HIDDEN)
    event = Event(topic="orders", type="placed", payload=payload)
    job = Job(queue="mail", type="send", payload=payload, id=event.id)
    received = envelope(event, kind)
    assert HIDDEN.encode() in received.data
    for shown in (repr(event), repr(job), repr(received), str(received), repr(list(received.__rich_repr__()))):
        assert HIDDEN not in shown
        assert repr(payload) in shown
        assert str(event.id) in shown


def test_encoded_payloads_and_results_are_not_shown():
    job = Job(queue="mail", type="send", payload=Model(number=7, email=HIDDEN))
    fields = stream_fields(job)
    unset = dict.fromkeys(field.name for field in dataclasses.fields(JobState))
    state = JobState(**unset | {"fields": fields, "result": job.data})
    trace = Trace(job.id, job.time, "public", payload=job.data)
    for carrier in (state, trace, Delivery(job.topic, "1", fields), Settled("completed", job.data)):
        assert HIDDEN not in repr(carrier)
