"""Validation and encoding of job options."""

from __future__ import annotations

import dataclasses
import math
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Any

import pytest

from outbox.envelope import (
    Event,
    Job,
    decode,
)
from outbox.errors import InvalidEvent, UndecodableEntry
from tests.outbox.envelope.envelopes import NAIVE, entry, event


def test_a_job_is_an_event_whose_topic_is_its_queue() -> None:
    job = Job(queue="mail.v2", type="send", payload={"a": 1}, key="A", headers={"tenant": "t1"})
    assert isinstance(job, Event)
    assert (job.topic, job.data, job.all_headers) == ("queue/mail.v2", b'{"a":1}', {"tenant": "t1"})
    got = decode(job.topic, entry(job))
    assert (got.payload, got.key, got.headers, got.run_at) == ({"a": 1}, "A", {"tenant": "t1"}, None)


def test_job_options_are_encoded_but_not_exposed_as_headers() -> None:
    at = datetime(2026, 7, 1, 14, 30, 0, 7, timezone(timedelta(hours=3)))
    job = Job(queue="mail", type="send", payload=None, run_at=at, priority="high", lifo=True, headers={"tenant": "t1"})
    fields = entry(job)
    assert {name: fields[name] for name in (b"runat", b"priority", b"lifo")} == {
        b"runat": b"2026-07-01T11:30:00.000007Z", b"priority": b"high", b"lifo": b"1",
    }  # fmt: skip
    got = decode("queue/mail", fields)
    assert (got.headers, got.run_at) == ({"tenant": "t1"}, at)
    assert decode("mail", fields).headers == {
        "tenant": "t1",
        **{n.decode(): fields[n].decode() for n in list(fields)[-3:]},
    }
    again = dataclasses.replace(job, priority="normal", lifo=False)
    assert again.all_headers == {"tenant": "t1", "runat": "2026-07-01T11:30:00.000007Z"}


def test_job_delay_is_relative_to_now() -> None:
    before = datetime.now(UTC)
    job = Job(queue="mail", type="send", payload=None, run_at=timedelta(minutes=5))
    assert isinstance(job.run_at, datetime)
    assert before <= job.run_at - timedelta(minutes=5) <= datetime.now(UTC)


@pytest.mark.parametrize(
    ("field", "broken", "rule"),
    [
        ("queue", {"queue": "a/b"}, "must match"),
        ("queue", {"queue": "a:processing"}, "must match"),
        ("queue", {"queue": "x" * 101}, "must match"),
        ("queue", {"queue": None}, "must match"),
        ("run_at", {"run_at": NAIVE}, "time zone"),
        ("run_at", {"run_at": date(2026, 1, 1)}, "timedelta, got date"),
        ("run_at", {"run_at": 5}, "timedelta, got int"),
        ("run_at", {"run_at": timedelta(seconds=-1)}, "negative"),
        ("run_at", {"run_at": timedelta.max}, "9999"),
        ("run_at", {"run_at": datetime.max.replace(tzinfo=timezone(timedelta(hours=-5)))}, "between the years"),
        ("priority", {"priority": "urgent"}, "high, normal or low"),
        ("priority", {"priority": ["high"]}, "high, normal or low"),
        ("lifo", {"lifo": 1}, "True or False"),
        ("headers.runat", {"headers": {"runat": "2026"}}, "outbox.Job"),
        ("payload", {"payload": math.nan}, "nan"),
    ],
)
def test_job_validation_error_names_field_and_rule(field: str, broken: dict[str, Any], rule: str) -> None:
    with pytest.raises(InvalidEvent, match=rule) as caught:
        Job(**{"queue": "mail", "type": "send", "payload": 1, **broken})
    assert caught.value.field == field


def test_a_jobs_headers_are_reserved_in_queues_only() -> None:
    headers = {"priority": "1", "lifo": "x", "runat": "never"}
    assert decode("mail", entry(event(topic="mail", headers=headers))).headers == headers
    for name in headers:
        with pytest.raises(InvalidEvent, match=rf"headers\.{name}"):
            event(topic="queue/mail", headers={name: "high"})
    with pytest.raises(InvalidEvent, match="topic.*queue/"):
        event(topic="queue/a/b")


@pytest.mark.parametrize(
    "text",
    [
        b"soon", b"2026-01-01T00:00:00", b"\xff",
        # Python parses these formats but the queue does not, so the jobs would run immediately.
        b"2030-01-31T09:00Z", b"20300131T090000Z", b"2030-W05-4T09:00:00Z", b"2030-01-31T09:00:00,5Z",
        b"2030-01-31_09:00:00Z", b"2030-01-31T09:00:00+05:30:15",
    ],
)  # fmt: skip
def test_job_with_invalid_time_is_undecodable(text: bytes) -> None:
    fields = entry(Job(queue="mail", type="send", payload=1)) | {b"runat": text}
    with pytest.raises(UndecodableEntry, match="runat"):
        decode("queue/mail", fields)
