"""Transport queue tests: transitions."""

from __future__ import annotations

import logging
import random
import uuid
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from outbox import Event
from outbox.errors import TransportUnavailable
from outbox.transport import Delivery, ListTransport, Marker
from tests.outbox.transport.queue.harness import (
    BACKENDS,
    COMPLETED,
    FAILED,
    GROUP,
    MAIL,
    OTHERS,
    STEPS,
    WAITING,
    ReplyDroppingServer,
    add,
    batch,
    contents,
    ids,
    job,
    overdue,
    take,
    where,
)
from tests.outbox.transport.transports import SERVERS, Queue, marker


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.extended)])
def test_after_every_transition_each_job_is_in_one_place(backend: Queue, seed: int) -> None:
    """Run all worker operations in random order."""
    rng = random.Random(seed)
    transport = backend.transport
    transport.open(GROUP, [MAIL])
    held: list[Delivery] = []
    everything: list[Event] = []
    before: Marker | None = None
    number = 0

    def some() -> list[Delivery]:
        found = rng.sample(held, min(len(held), rng.randint(0, 3)))
        return sorted(found, key=lambda d: d.receipt)

    def new() -> list[Event]:
        created = [
            job(**rng.choice([{}, {"priority": "high"}, {"priority": "low"}, {"lifo": "1"}]))
            if rng.random() < 0.8
            else job(run_at=datetime.now(UTC) + timedelta(seconds=rng.choice([-1, 0.02, 60])))
            for _ in range(rng.randint(1, 4))
        ]
        everything.extend(created)
        return created

    for _ in range(120):
        match rng.randrange(12):
            case 0:
                transport.enqueue([*new(), *everything[:1]])
            case 1:
                number += 1
                (after,) = transport.publish([batch([*new(), *rng.sample(everything, 1)], number, before)])
                before = marker(number)
                assert after == before
            case 2 | 3:
                held += transport.read(GROUP, rng.choice("ab"), [MAIL], rng.randint(1, 5), 0)
            case 4:
                transport.ack(GROUP, owned := some(), [rng.choice([COMPLETED, WAITING, FAILED]) for _ in owned])
            case 5:
                transport.hand_back(GROUP, rng.choice("ab"), some())
            case 6:
                held += transport.claim(GROUP, rng.choice("ab"), MAIL, 0, 3).deliveries
            case 7:
                transport.renew(GROUP, rng.choice("ab"), some())
            case 8:
                transport.inherit(GROUP, "a", "b", transport.left(GROUP, "b", MAIL, 10))
            case 9:
                if everything:
                    transport.cancel("mail", rng.choice(everything).id)
            case 10:
                overdue(backend, *(d.receipt.partition(":")[0] for d in some() if transport.renew(GROUP, "a", [d])))
                transport.reclaim()
            case 11:
                ended = rng.sample(everything, min(2, len(everything)))
                transport.settle(MAIL, {each.id: COMPLETED for each in ended})
        where(backend)
    while deliveries := [*transport.claim(GROUP, "one", MAIL, 0, 100).deliveries, *take(backend)]:
        transport.ack(GROUP, deliveries)
    assert set(where(backend).values()) <= {"delayed"}


@pytest.mark.parametrize("other", OTHERS)
@pytest.mark.parametrize("step", STEPS)
def test_stale_claim_changes_nothing(backend: Queue, step: str, other: str, caplog: pytest.LogCaptureFixture) -> None:
    add(backend, job())
    (stale,) = take(backend, process="late")
    OTHERS[other](backend, stale)
    before = contents(backend)
    with caplog.at_level(logging.WARNING):
        assert not STEPS[step](backend.transport, stale)
    assert contents(backend) == before
    where(backend)
    lost = step in ("ack", "fail") and other != "done by another"
    assert [getattr(record, "action", None) for record in caplog.records] == ["claim_lost"] * lost


def test_replaced_worker_owns_no_claims(backend: Queue) -> None:
    """The replacement keeps the token, so ownership must also depend on the process name."""
    add(backend, job(), job())
    held = take(backend, process="frozen")
    assert backend.transport.inherit(GROUP, "heir", "frozen", held) == held
    assert backend.transport.renew(GROUP, "frozen", held) == backend.transport.recount(GROUP, "frozen", held) == []
    backend.transport.hand_back(GROUP, "frozen", held)
    assert backend.transport.renew(GROUP, "heir", held) == held
    assert set(where(backend).values()) == {"running"}


def test_externally_duplicated_id_is_claimed_once(backend: Queue) -> None:
    job_ids = add(backend, job(), job())
    (running,) = take(backend, 1)
    backend.raw.rpush(f"{backend.key(MAIL)}:ready:normal", *job_ids, *job_ids)
    assert ids(take(backend)) == job_ids[1:]
    backend.transport.ack(GROUP, [running])
    backend.raw.rpush(f"{backend.key(MAIL)}:ready:normal", *job_ids, *job_ids)
    assert take(backend) == []
    assert list(where(backend)) == job_ids[1:]


def test_stale_worker_does_not_affect_new_owner(backend: Queue) -> None:
    (job_id,) = add(backend, job())
    (stale,) = take(backend, process="paused")
    (taken,) = backend.transport.claim(GROUP, "successor", MAIL, 0, 1).deliveries
    backend.transport.ack(GROUP, [stale])
    state = backend.transport.job("mail", uuid.UUID(job_id))
    assert (state.status, state.by, state.count) == ("running", "successor", 2)
    backend.transport.ack(GROUP, [taken], [COMPLETED])
    assert backend.transport.job("mail", uuid.UUID(job_id)).status == "completed"
    assert where(backend) == {}


@pytest.mark.long
@pytest.mark.parametrize("backend", [each for each in BACKENDS if each.values[0][0] == "queue"], indirect=True)
def test_a_step_whose_reply_is_lost_loses_no_job(backend: Queue) -> None:
    """A lost reply is equivalent to a crash after the step: other workers continue, or the step is repeated."""
    backend.transport.open(GROUP, [MAIL])
    servers = ReplyDroppingServer(backend.client())
    lossy = ListTransport(servers, backend.prefix)
    jobs = [job() for _ in range(40)]
    part = batch(jobs[:20])
    left = backend.transport.left
    for step in (
        lambda: lossy.publish([part]),
        lambda: lossy.read(GROUP, "dead", [MAIL], 5, 0),
        lambda: lossy.claim(GROUP, "dead too", MAIL, 0, 3),
        lambda: lossy.ack(GROUP, left(GROUP, "dead", MAIL, 1)),
        lambda: lossy.hand_back(GROUP, "dead too", left(GROUP, "dead too", MAIL, 1)),
        lambda: lossy.enqueue(jobs[20:]),
    ):
        servers.lost = True
        with pytest.raises(TransportUnavailable):
            step()
        servers.lost = False
        assert len(where(backend)) in (19, 20, 39)
    assert lossy.publish([part]) == [marker(1)]
    assert lossy.enqueue(jobs[20:]) == [False] * 20
    done: Counter[str] = Counter()
    while deliveries := [*backend.transport.claim(GROUP, "one", MAIL, 0, 100).deliveries, *take(backend)]:
        backend.transport.ack(GROUP, deliveries)
        done.update(ids(deliveries))
    assert (len(done), set(done.values())) == (39, {1}), "all but the one that was acknowledged"
    assert where(backend) == {}


@pytest.mark.parametrize("name", SERVERS)
def test_each_step_is_one_command(name: str, dedicated_backend: Callable[[str], Queue]) -> None:
    """A crash therefore cannot interrupt a transition."""
    backend = dedicated_backend(name)
    add(backend, *[job() for _ in range(4)])
    transport = backend.transport
    transport.reclaim_when_due()
    held = take(backend, 3)  # the scripts are now cached
    transport.renew(GROUP, "one", held)
    transport.ack(GROUP, held[:1])
    steps: list[Callable[[], Any]] = [
        lambda: transport.publish([batch([job(), job()])]),
        lambda: transport.read(GROUP, "one", [MAIL], 10, 0),
        lambda: transport.renew(GROUP, "one", held[1:]),
        lambda: transport.hand_back(GROUP, "one", held[1:2]),
        lambda: transport.claim(GROUP, "two", MAIL, 0, 10),
        lambda: transport.ack(GROUP, held[2:], [FAILED]),
        lambda: transport.cancel("mail", uuid.UUID(ids(held[1:2])[0])),
        lambda: transport.settle(MAIL, {uuid.UUID(ids(held[:1])[0]): COMPLETED}),
    ]
    for step in steps:
        with backend.raw.monitor() as monitor:
            step()
            backend.raw.ping()
            sent = []
            while (command := monitor.next_command())["command"] != "PING":
                if command["client_type"] != "lua" and command["command"].split()[0] not in ("CLIENT", "HELLO"):
                    sent.append(command["command"].split()[0])
        assert sent == ["EVALSHA"]
    backend.close()
