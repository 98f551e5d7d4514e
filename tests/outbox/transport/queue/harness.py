"""Backends and helpers for the queue transport tests."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

import pytest

from outbox import Event
from outbox.envelope import wire
from outbox.errors import TransportUnavailable
from outbox.transport import Delivery, ListTransport, Marker, Part, Settled, Transport
from outbox.transport.redis.servers import Server as OneServer
from tests.outbox.transport.transports import CLIENTS, SERVERS, Queue, label, marker, server_marks

GROUP, MAIL = "mailer", "queue/mail"
COMPLETED, WAITING, FAILED = (
    Settled("completed", b'{"n":9007199254740993}'),
    Settled("waiting", None, "no"),
    Settled("failed"),
)
#: Suffixes of a queue's keys, excluding job hashes.
KEYS = {
    "ready:high": "list",
    "ready:normal": "list",
    "ready:low": "list",
    "processing": "hash",
    "claims": "zset",
    "delayed": "zset",
    "batches": "zset",
    "completed": "zset",
    "failed": "zset",
    "results": "zset",
    "relay": "hash",
}
_READERS: dict[bytes, Callable[[Any, str], object]] = {
    b"hash": lambda client, key: client.hgetall(key),
    b"list": lambda client, key: client.lrange(key, 0, -1),
    b"zset": lambda client, key: client.zrange(key, 0, -1, withscores=True),
    b"string": lambda client, key: client.get(key),
}


#: Each server and a cluster.
BACKENDS = [
    pytest.param(("queue", name, *CLIENTS[number % 2]), id=name, marks=server_marks(name))
    for number, name in enumerate(SERVERS)
]
BACKENDS.append(pytest.param(("queue-cluster", SERVERS[-1], 3), id=f"{SERVERS[-1]}-cluster", marks=pytest.mark.long))


def job(*, run_at: datetime | None = None, **headers: str) -> Event:
    """Build a job with raw headers, as a producer in another language would."""
    if run_at is not None:
        headers["runat"] = run_at.isoformat()
    created = Event(topic="mail", type="send", payload={"to": "x"}, headers=headers)
    object.__setattr__(created, "topic", MAIL)
    return created


def batch(jobs: Sequence[Event], seq: int = 1, expected: Marker | None = None, stream: str = MAIL) -> Part:
    """Build a batch of jobs as the relay does."""
    rows = [
        (
            j.data,
            str(j.id),
            j.type,
            None,
            None,
            None,
            None,
            None,
            str(dict(j.headers)).replace("'", '"') if j.headers else None,
        )
        for j in jobs
    ]
    return Part(stream, expected, marker(seq), wire(rows, label(seq)), 1, 3600)


def ids(jobs: Sequence[Event | Delivery]) -> list[str]:
    return [str(j.id) if isinstance(j, Event) else j.fields[b"id"].decode() for j in jobs]


def take(backend: Queue, count: int = 100, process: str = "one", transport: Transport | None = None) -> list[Delivery]:
    return (transport or backend.transport).read(GROUP, process, [MAIL], count, 0)


def add(backend: Queue, *jobs: Event) -> list[str]:
    backend.transport.open(GROUP, [MAIL])
    assert backend.transport.enqueue(jobs) == [True] * len(jobs)
    return ids(jobs)


def keys(backend: Queue, stream: str = MAIL) -> dict[str, str]:
    """Return the suffixes of the queue's keys."""
    begin = f"{backend.key(stream)}:"
    found = sorted(key.decode() for key in backend.raw.scan_iter(match=f"{begin}*", count=1000))
    return {key.removeprefix(begin): key for key in found}


def for_each_key(backend: Queue, names: dict[str, str], send: Callable[[Any, str], object]) -> dict[str, Any]:
    """Send one command per key in a single round trip, and return the replies by suffix."""
    with backend.raw.pipeline(transaction=False) as pipeline:
        for key in names.values():
            send(pipeline, key)
        return dict(zip(names, pipeline.execute(), strict=True))


def contents(backend: Queue) -> dict[str, Any]:
    """Return a snapshot of the queue, excluding fields that polling changes."""
    names = keys(backend)
    kinds = for_each_key(backend, names, lambda pipeline, key: pipeline.type(key))
    readers = {names[end]: _READERS[kind] for end, kind in kinds.items()}
    found = for_each_key(backend, names, lambda pipeline, key: readers[key](pipeline, key))
    for field in (b"asked", b"turn"):
        if isinstance(relay := found.get("relay"), dict):
            relay.pop(field, None)
    return found


def where(backend: Queue) -> dict[str, str]:
    """Return the location of each outstanding job, checking the invariants in queue.lua."""
    found = contents(backend)
    places = [
        (job_id.decode(), "ready") for end in ("high", "normal", "low") for job_id in found.get(f"ready:{end}", [])
    ]
    places += [(job_id.decode(), "delayed") for job_id, _ in found.get("delayed", [])]
    places += [(job_id.decode(), "running") for job_id in found.get("processing", {})]
    assert len(dict(places)) == len(places), "a job is in two places"
    assert {i.decode() for i, _ in found.get("batches", [])} == dict(places).keys()
    relay = found.get("relay", {})
    assert int(relay.get(b"added", 0)) - int(relay.get(b"ended", 0)) == len(places)
    assert {i.decode() for i, _ in found.get("claims", [])} == {i for i, place in places if place == "running"}
    jobs = {end.removeprefix("job:"): fields for end, fields in found.items() if end.startswith("job:")}
    ended = {i.decode() for end in ("completed", "failed") for i, _ in found.get(end, [])}
    assert jobs.keys() == dict(places).keys() | ended
    for job_id, place in places:
        assert jobs[job_id][b":status"].decode() == place
        assert b"data" in jobs[job_id]
    names = keys(backend)
    others = {end: key for end, key in names.items() if not end.startswith("job:")}
    kinds = for_each_key(backend, others, lambda pipeline, key: pipeline.type(key))
    assert {end: kind.decode() for end, kind in kinds.items()}.items() <= KEYS.items()
    assert set(for_each_key(backend, names, lambda pipeline, key: pipeline.ttl(key)).values()) <= {-1}
    assert backend.transport.inspect(MAIL).missing == 0
    return dict(places)


def overdue(backend: Queue, *job_ids: str, milliseconds: int = 10**9) -> None:
    """Move the jobs' claim deadlines into the past."""
    for job_id in job_ids:
        backend.raw.zincrby(f"{backend.key(MAIL)}:claims", -milliseconds, job_id)


STEPS: dict[str, Callable[[ListTransport, Delivery], Any]] = {
    "ack": lambda t, d: t.ack(GROUP, [d], [COMPLETED]),
    "fail": lambda t, d: t.ack(GROUP, [d], [FAILED]),
    "renew": lambda t, d: t.renew(GROUP, "late", [d]),
    "recount": lambda t, d: t.recount(GROUP, "late", [d]),
    "hand back": lambda t, d: t.hand_back(GROUP, "late", [d]),
    "inherit": lambda t, d: t.inherit(GROUP, "heir", "late", [d]),
}
OTHERS: dict[str, Callable[[Queue, Delivery], Any]] = {
    "claimed": lambda backend, d: backend.transport.claim(GROUP, "other", MAIL, 0, 1),
    "claimed by the same process": lambda backend, d: backend.transport.claim(GROUP, "late", MAIL, 0, 1),
    "handed back": lambda backend, d: backend.transport.hand_back(GROUP, "late", [d]),
    "handed back and read": lambda backend, d: (
        backend.transport.hand_back(GROUP, "late", [d]),
        take(backend, process="late"),
    ),
    "ready again": lambda backend, d: (overdue(backend, *ids([d])), backend.transport.reclaim()),
    "done by another": lambda backend, d: backend.transport.ack(
        GROUP, backend.transport.claim(GROUP, "other", MAIL, 0, 1).deliveries
    ),
    "published again after it was done": lambda backend, d: (
        backend.transport.ack(GROUP, [d]),
        backend.transport.publish([batch([Event(topic=MAIL, type="send", payload=1, id=uuid.UUID(ids([d])[0]))])]),
    ),
}


class ReplyDroppingServer(OneServer):
    """Runs commands and drops their replies."""

    lost = False

    def run(self, calls: Any, then: Any = ()) -> list[Any]:
        replies = super().run(calls, then)
        sent = not any(getattr(reply, "code", None) == "NOSCRIPT" for reply in replies)  # NOSCRIPT is retried with EVAL
        if self.lost and sent and calls[0][1][0] != b"SADD":
            raise TransportUnavailable("Redis: the reply is lost", "ConnectionError")
        return replies


def where_running(backend: Queue) -> list[str]:
    """Return the IDs of claimed jobs."""
    return [job_id.decode() for job_id in backend.raw.zrange(f"{backend.key(MAIL)}:claims", 0, -1)]


class PartlyUnavailableServer(OneServer):
    """Fails for one queue, as if its cluster node were unavailable."""

    def run(self, calls: Any, then: Any = ()) -> list[Any]:
        unavailable = TransportUnavailable("Redis: node unavailable", "ConnectionError")
        replies = super().run(calls, then)
        return [
            unavailable if "{queue/unavailable}" in call[0] else reply
            for call, reply in zip(calls, replies, strict=True)
        ]
