"""The path of one event, on real servers, at every place where it may be."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from consumer import Consumer, Reject
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event
from outbox.cli import app, completion
from outbox.operations.trace import Trace, newest_events, trace
from outbox.transport import ListTransport
from tests.support.relay_harness import TOPIC, RelayHarness, drain

ABSENT = uuid.UUID("0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11")


@pytest.fixture
def bench(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


def look(bench: RelayHarness, event_id: str, **options: Any) -> Trace:
    return trace(bench.settings(), uuid.UUID(event_id), **options)


def run(bench: RelayHarness, *words: str) -> Result:
    """The command, in this process."""
    where = {"DATABASE_URL": bench.database_url, "REDIS_URL": bench.redis_url, "OUTBOX_KEY_PREFIX": bench.prefix}
    return CliRunner().invoke(app, ["trace", *words], env=where)


def states(found: Trace) -> list[tuple[str, str]]:
    return [(step.place, step.state) for step in found.steps]


def consume(bench: RelayHarness, handler: Any, topic: str = TOPIC) -> None:
    consumer = Consumer("wallet", topics=[topic])
    consumer.on("credited")(handler)
    settings: dict[str, Any] = {
        "database_url": bench.database_url,
        "redis_url": bench.redis_url,
        "key_prefix": bench.prefix,
    }
    worker = Worker(consumer, ConsumerSettings(**settings, block_seconds=0.01))
    while worker.run_once():
        pass
    worker.close()


def test_an_event_on_its_way(bench: RelayHarness) -> None:
    """Recorded, sealed, published, read, applied: each time the last line is what comes next."""
    bench.write(30)
    (event_id,) = bench.write(1, key="B")
    bench.write(30)
    found = look(bench, event_id)
    assert found.event is not None
    assert (found.event.topic, found.event.type, found.event.key) == (TOPIC, "credited", "B")
    assert (states(found), found.sealed, found.payload) == ([("outbox", "done"), ("relay", "wrong")], False, None)
    assert "no relay is connected" in found.steps[-1].do

    drain(bench.relay(batch_rows=10))
    found = look(bench, event_id)
    assert found.batch is not None
    assert (found.batch.seq, found.published_batch, found.stream) == (4, 7, TOPIC)
    assert states(found) == [("outbox", "done"), ("relay", "done"), ("stream", "done"), ("consumer", "open")]
    assert found.entry == bench.redis.xrange(bench.key())[30][0].decode()

    transport = bench.transport()
    transport.open("other", [TOPIC])
    assert [group.state for group in look(bench, event_id).groups] == ["undelivered"]
    transport.read("other", "one", [TOPIC], 100, 0.01)
    (group,) = look(bench, event_id).groups
    assert (group.state, group.by, group.count) == ("pending", "one", 1)
    bench.redis.xgroup_create(bench.key(), b"\xffstranger", "0")
    assert [group.state for group in look(bench, event_id).groups] == ["pending", "undelivered"]
    bench.redis.xgroup_destroy(bench.key(), b"\xffstranger")
    transport.drop_group("other", TOPIC)

    consume(bench, lambda event, session: None)
    found = look(bench, event_id, payload=True)
    assert [(row.consumer, row.outcome) for row in found.ledger or ()] == [("wallet", "applied")]
    assert {state for _, state in states(found)} == {"done"}
    assert found.payload == b'{"n":1}'


def test_what_went_wrong_is_told_with_what_to_do(bench: RelayHarness) -> None:
    def fail(event: Any, session: Any) -> None:
        raise ValueError("no such wallet")

    def refuse(event: Any, session: Any) -> None:
        raise Reject("\x1b[31mred")

    (event_id,) = bench.write(1)
    drain(bench.relay())
    consume(bench, fail)
    found = look(bench, event_id)
    (waiting,) = found.waiting or ()
    assert (waiting.consumer, waiting.reason, waiting.error_class) == ("wallet", "failed", "ValueError")
    assert found.steps[-1].state == "open"
    assert ", 1 attempt: ValueError: no such wallet (test_trace.py:" in found.steps[-1].text
    assert f"consumer waiting wallet --id {event_id}" in found.steps[-1].do

    (event_id,) = bench.write(1, topic="other")
    drain(bench.relay())
    consume(bench, refuse, "other")
    found = look(bench, event_id)
    (letter,) = found.dead or ()
    assert f"consumer dead requeue wallet --id {letter.number}" in found.steps[-1].do
    assert found.steps[-1].state == "wrong"
    shown = run(bench, event_id).stdout
    assert "\\x1b[31mred" in shown
    assert "\x1b" not in shown


def test_an_event_that_nobody_knows(bench: RelayHarness) -> None:
    bench.write(3)
    done = run(bench, str(ABSENT))
    assert (done.exit_code, done.stderr) == (3, "")
    found = look(bench, str(uuid.uuid4()))
    assert (found.known, found.searched) == (False, True)
    assert "rolled back" in found.steps[-1].do


def test_an_id_that_does_not_say_when_it_was_made(bench: RelayHarness) -> None:
    bench.write(5)
    event_id = uuid.uuid4()
    bench.write(1, id=event_id)
    bench.write(5)
    assert look(bench, str(event_id)).event is not None


def test_an_event_whose_transaction_committed_late(bench: RelayHarness) -> None:
    """Its position is before those of batches that were sealed long before its own."""
    late = bench.connect()
    (event_id,) = bench.write(1, late)
    relay = bench.relay(batch_rows=10)
    for _ in range(3):
        bench.write(15)
        drain(relay)
    assert look(bench, event_id).event is None
    late.commit()
    drain(relay)
    bench.write(5)
    drain(relay)
    found = look(bench, event_id)
    assert found.event is not None
    assert found.batch is not None
    assert (found.event.position, found.batch.seq, found.batch.events) == (1, 7, 1)
    assert found.entry == bench.redis.xrange(bench.key())[45][0].decode()
    bench.db.execute("DELETE FROM public.outbox_batch WHERE seq <= 7")
    found = look(bench, event_id)
    assert (found.sealed, found.batch, states(found)[1]) == (True, None, ("relay", "done"))


def test_a_job(bench: RelayHarness) -> None:
    (event_id,) = bench.write(1, topic="queue/mail")
    drain(bench.relay())
    found = look(bench, event_id)
    assert found.job is not None
    assert (found.job.status, found.job.fields) == ("ready", {})
    assert ("queue", "open") in states(found)
    shown = json.loads(run(bench, event_id, "--json").stdout)
    assert (shown["job"]["queue"], shown["job"]["status"]) == ("mail", "ready")

    alone = Event(topic="queue/mail", type="mail", payload=1)
    lists = ListTransport.from_url(bench.redis_url, prefix=bench.prefix)
    lists.enqueue([alone])
    lists.close()
    found = look(bench, str(alone.id))
    assert (found.event, found.known, states(found)) == (None, True, [("queue", "done"), ("queue", "open")])


def test_an_event_that_redis_has_lost_or_trimmed(bench: RelayHarness) -> None:
    bench.transport().open("wallet", [TOPIC])
    (event_id,) = bench.write(1)
    drain(bench.relay())
    bench.redis.delete(bench.key(), f"{bench.key()}:relay")
    found = look(bench, event_id)
    assert (found.published_batch, found.entry) == (None, None)
    assert ("stream", "open") in states(found)
    without = trace(bench.settings(redis_url="redis://127.0.0.1:1/0"), uuid.UUID(event_id))
    assert without.redis_error
    assert ("stream", "unknown") in states(without)


def test_the_command(bench: RelayHarness) -> None:
    (event_id,) = bench.write(1, payload={"secret": 1})
    drain(bench.relay())
    done = run(bench, event_id)
    assert done.exit_code == 0, done.stderr
    assert "sealed as one of 1 events of batch 1" in done.stdout
    assert "secret" not in done.stdout
    found = json.loads(run(bench, event_id, "--json").stdout)
    assert (found["id"], found["batch"]["seq"], found["steps"][0]["place"]) == (event_id, 1, "outbox")
    assert "secret" not in json.dumps(found)
    assert json.loads(run(bench, event_id, "--json", "--payload").stdout)["payload"] == '{"secret":1}'


def test_events_are_found_by_topic_and_key(bench: RelayHarness) -> None:
    bench.write(25, key="8")
    written = bench.write(25, key="9")
    bench.write(1, key="9", topic="other")
    bench.write(5, key="8")
    found = json.loads(run(bench, "--topic", TOPIC, "--key", "9", "--json").stdout)
    assert [event["id"] for event in found] == written[:-21:-1]
    lines = run(bench, "--key", "9").stdout.splitlines()
    assert len(lines) == 20
    assert lines[0].split()[2:6] == ["other", "credited", "key", "9"]
    assert run(bench, "--key", "10").exit_code == 3
    assert not newest_events(bench.settings(), None, "9", search_seconds=-1).searched
    for words in ([], [written[0], "--key", "9"]):
        assert "say which" in str(run(bench, *words).exception)


def test_tab_completes_names_that_the_database_knows(bench: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.transport().open("reports", [TOPIC])
    bench.write(1)
    bench.write(1, topic="queue/mail")
    relay = bench.relay(trim_seconds=0.001)
    drain(relay)
    drain(relay)
    bench.db.execute("INSERT INTO public.outbox_group (stream, name) VALUES (%s, 'a$(touch b)')", (TOPIC,))
    monkeypatch.setenv("DATABASE_URL", bench.database_url)
    assert completion.topics("") == [TOPIC, "queue/mail"]
    assert completion.queues("") == ["mail"]
    assert completion.groups("re") == completion.groups("") == ["reports"], "and nothing that a shell would run"
