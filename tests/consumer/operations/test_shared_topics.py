"""Reconciling, diagnosing and repairing a consumer of a topic to which several outboxes publish."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import redis
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject
from consumer.cli import app
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.testing import Rehearsal, envelope
from outbox import Event
from tests.support.cached_cli import invoke
from tests.support.shared_topics import OUTBOXES, SharedTopics

wallet = Consumer("wallet", topics=["payments"])
seen: list[tuple[str, str | None]] = []
rejected: set[str | None] = set()


@wallet.on("set", order=Order.LATEST)
def apply(event: Envelope, session: Session) -> None:
    if event.key in rejected:
        raise Reject("not yet")
    seen.append((str(event.id), event.outbox))


@pytest.fixture
def shared(migrated_databases: Callable[..., str], redis_url: str, prefix: str) -> Iterator[SharedTopics]:
    seen.clear()
    rejected.clear()
    with ExitStack() as stack:
        yield SharedTopics(migrated_databases, redis_url, stack, prefix)


def event(key: str, version: int = 1) -> Event:
    return Event(topic="payments", type="set", payload={}, key=key, version=version)


def deliver(shared: SharedTopics, name: str | None, *events: Event) -> list[str]:
    ids = shared.record(name, *events)
    query = "SELECT FROM processed_messages WHERE event_id = ANY (%s::uuid[])"
    shared.run(lambda: len(shared.sql(None, query, ids)) == len(ids))
    return ids


def reconcile(shared: SharedTopics, name: str | None, *others: str | None, code: int = 0) -> Any:
    options = [f"--other-outbox={shared.urls[other]}" for other in others]
    command = ("reconcile", f"{__name__}:wallet", "--repair", *options)
    return shared.json(*command, code=code, OUTBOX_DATABASE_URL=shared.urls[name])


def versions(shared: SharedTopics) -> dict[str, int | None]:
    return dict(shared.sql(None, "SELECT key, version FROM entity_versions"))


@pytest.mark.long
def test_reconcile_leaves_other_outboxes_alone(shared: SharedTopics) -> None:
    shared.start_relays()
    shared.start_worker(wallet)
    for version in (1, 2):
        for name in OUTBOXES:
            deliver(shared, name, event(str(name), version))
    for name, others in ((None, ["eu", "us"]), ("eu", ["", "us"])):
        report = reconcile(shared, name)
        assert (report["outbox"], report["compared"], report["unchecked_outboxes"]) == (name, 2, others)
        assert (report["extra"], report["lost_versions"], report["unchecked"] + report["older"]) == ([], [], 4)
    assert versions(shared) == {"None": 2, "eu": 2, "us": 2}
    text = shared.command("reconcile", f"{__name__}:wallet", OUTBOX_DATABASE_URL=shared.urls["eu"]).stdout
    assert "2 events of outbox eu compared" in text
    assert "other outboxes (the unnamed one, us)" in text
    report = reconcile(shared, "eu", None, "us")
    assert (report["extra"], report["older"], report["unchecked"], report["unchecked_outboxes"]) == ([], 0, 0, [])


@pytest.mark.long
def test_reconcile_repairs_only_the_keys_of_its_outbox(shared: SharedTopics) -> None:
    shared.start_relays("eu", "us")
    shared.start_worker(wallet)
    for name in ("eu", "us"):
        deliver(shared, name, event(name))
    lost = [deliver(shared, name, event(name, 5))[0] for name in ("eu", "us")]
    (suppressed,) = deliver(shared, "eu", event("eu", 2))
    for name in ("eu", "us"):
        shared.sql(name, "DELETE FROM outbox WHERE version = 5")
    assert reconcile(shared, "eu")["lost_versions"] == []
    report = reconcile(shared, "eu", "us", code=3)
    assert (report["extra"], report["lost_versions"]) == (sorted(lost), [{"topic": "payments", "key": "eu"}])
    shared.run(lambda: (suppressed, "eu") in seen)
    assert versions(shared) == {"eu": 2, "us": 5}


def test_reconcile_rejects_a_malformed_address() -> None:
    environment = {"DATABASE_URL": "postgresql:///unused", "REDIS_URL": "unix:///unused"}
    result = invoke(app, ["reconcile", f"{__name__}:wallet", "--other-outbox=eu"], env=environment)
    assert str(result.exception).startswith("--other-outbox: ")


@pytest.mark.long
def test_doctor_checks_the_streams_of_named_outboxes(shared: SharedTopics) -> None:
    def findings() -> dict[str, str]:
        addresses: dict[str, Any] = {"database_url": shared.urls[None], "redis_url": shared.redis_url}
        found = examine(wallet, ConsumerSettings(**addresses, key_prefix=shared.prefix))
        codes = ("outboxes", "groups", "group-missing", "relay-missing", "unknown-topic", "lanes", "redis-rights")
        return {each.code: each.what for each in found if each.code in codes or "payments" in each.what}

    shared.start_relays("eu", lanes={"payments": 2})
    shared.start_worker(wallet)
    deliver(shared, "eu", event("a"))
    assert findings().keys() - {"redis-rights"} == {"outboxes", "groups"}
    with redis.Redis.from_url(shared.redis_url) as client:
        client.xgroup_destroy(f"{shared.prefix}{{payments:1:outbox=eu}}", "wallet")
    assert "payments:1:outbox=eu" in findings()["group-missing"]


@pytest.mark.long
def test_requeued_dead_letter_keeps_its_outbox(shared: SharedTopics) -> None:
    shared.start_relays("eu")
    shared.start_worker(wallet)
    rejected.add("a")
    (dead,) = deliver(shared, "eu", event("a"))
    assert "outbox eu" in shared.command("dead", "list", "wallet", "--topic=payments").stdout
    assert "payments:outbox=eu" in shared.command("dead", "show", "wallet", "1").stdout
    rejected.clear()
    shared.command("dead", "requeue", "wallet", "--all", "--yes")
    shared.run(lambda: seen)
    assert seen == [(dead, "eu")]


@pytest.mark.long
def test_gap_names_the_outbox_to_replay_from(shared: SharedTopics) -> None:
    shared.sql(
        None,
        "INSERT INTO consumer_gaps (consumer, stream, state, cause, events) "
        "VALUES ('wallet', 'payments:outbox=eu', 'skipped', 'late', 3)",
    )
    (gap,) = shared.json("gaps", "list")["gaps"]
    assert "run in the database of outbox eu: outbox replay --topic payments --group wallet" in gap["remedy"]
    assert shared.json(*gap["remedy"].rpartition("run: consumer ")[2].split(), "--yes")["dismissed"] == 1


def test_handler_tests_can_set_the_outbox() -> None:
    seen.clear()
    Rehearsal(wallet).deliver(sent := event("z"), outbox="eu")
    assert seen == [(str(sent.id), "eu")]
    assert (envelope(sent).outbox, envelope(sent, outbox="eu").outbox) == (None, "eu")
