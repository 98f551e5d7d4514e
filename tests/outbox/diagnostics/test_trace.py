"""Tracing an event in each state."""

from __future__ import annotations

import json
import uuid
from typing import Any

import pytest
from typer.testing import Result

from consumer import Consumer, Order, Reject
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event
from outbox.cli import app, completion
from outbox.diagnostics.trace import Trace, trace, trace_history
from outbox.envelope.event_filter import EventFilter
from outbox.transport import ListTransport
from tests.support import cached_cli
from tests.support.relay_harness import TOPIC, RelayHarness, drain

ABSENT = uuid.UUID("0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11")


def trace_event(harness: RelayHarness, event_id: str, **options: Any) -> Trace:
    return trace(harness.settings(), uuid.UUID(event_id), **options)


def run(harness: RelayHarness, *words: str) -> Result:
    """The command, in this process."""
    where = {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url, "OUTBOX_KEY_PREFIX": harness.prefix}
    return cached_cli.invoke(app, ["trace", *words], env=where)


def states(found: Trace) -> list[tuple[str, str]]:
    return [(step.place, step.state) for step in found.steps]


def consume(harness: RelayHarness, handler: Any, topic: str = TOPIC) -> None:
    consumer = Consumer("wallet", topics=[topic])
    consumer.on("credited", order=Order.ANY)(handler)
    settings: dict[str, Any] = {
        "database_url": harness.database_url,
        "redis_url": harness.redis_url,
        "key_prefix": harness.prefix,
    }
    worker = Worker(consumer, ConsumerSettings(**settings, block_seconds=0.01))
    while worker.run_once():
        pass
    worker.close()


@pytest.mark.long
def test_traces_each_stage_from_recorded_to_applied(harness: RelayHarness) -> None:
    """At each stage, the last step describes the next one."""
    harness.write(30)
    (event_id,) = harness.write(1, key="B")
    harness.write(30)
    found = trace_event(harness, event_id)
    assert found.event is not None
    assert (found.event.topic, found.event.type, found.event.key) == (TOPIC, "credited", "B")
    assert (states(found), found.sealed, found.payload) == ([("outbox", "done"), ("relay", "wrong")], False, None)
    assert "no relay is connected" in found.steps[-1].do

    drain(harness.relay(batch_rows=10))
    found = trace_event(harness, event_id)
    assert found.batch is not None
    assert (found.batch.seq, found.published_batch, found.stream) == (4, 7, TOPIC)
    assert states(found) == [("outbox", "done"), ("relay", "done"), ("stream", "done"), ("consumer", "open")]
    assert found.entry == harness.redis.xrange(harness.key())[30][0].decode()

    transport = harness.transport()
    transport.open("other", [TOPIC])
    assert [group.state for group in trace_event(harness, event_id).groups] == ["undelivered"]
    transport.read("other", "one", [TOPIC], 100, 0.01)
    (group,) = trace_event(harness, event_id).groups
    assert (group.state, group.by, group.count) == ("pending", "one", 1)
    harness.redis.xgroup_create(harness.key(), b"\xffexternal", "0")
    assert [group.state for group in trace_event(harness, event_id).groups] == ["pending", "undelivered"]
    harness.redis.xgroup_destroy(harness.key(), b"\xffexternal")
    transport.drop_group("other", TOPIC)

    consume(harness, lambda event, session: None)
    found = trace_event(harness, event_id, payload=True)
    assert [(row.consumer, row.outcome) for row in found.ledger or ()] == [("wallet", "applied")]
    assert {state for _, state in states(found)} == {"done"}
    assert found.payload == b'{"n":1}'


@pytest.mark.long
def test_reports_failures_with_remedies(harness: RelayHarness) -> None:
    def fail(event: Any, session: Any) -> None:
        raise ValueError("no such wallet")

    def refuse(event: Any, session: Any) -> None:
        raise Reject("\x1b[31mred")

    (event_id,) = harness.write(1)
    drain(harness.relay())
    consume(harness, fail)
    found = trace_event(harness, event_id)
    (waiting,) = found.waiting or ()
    assert (waiting.consumer, waiting.reason, waiting.error_class) == ("wallet", "failed", "ValueError")
    assert found.steps[-1].state == "open"
    assert ", 1 attempt: ValueError: no such wallet (test_trace.py:" in found.steps[-1].text
    assert f"consumer waiting wallet --id {event_id}" in found.steps[-1].do

    (event_id,) = harness.write(1, topic="other")
    drain(harness.relay())
    consume(harness, refuse, "other")
    found = trace_event(harness, event_id)
    (letter,) = found.dead or ()
    assert f"consumer dead requeue wallet --id {letter.number}" in found.steps[-1].do
    assert found.steps[-1].state == "wrong"
    shown = run(harness, event_id).stdout
    assert "\\x1b[31mred" in shown
    assert "\x1b" not in shown


@pytest.mark.long
def test_unknown_event_exits_with_code_3(harness: RelayHarness) -> None:
    harness.write(3)
    done = run(harness, str(ABSENT))
    assert (done.exit_code, done.stderr) == (3, "")
    found = trace_event(harness, str(uuid.uuid4()))
    assert (found.known, found.searched) == (False, True)
    assert (found.steps[-1].state, "may not have committed" in found.steps[-1].do) == ("unknown", True)


@pytest.mark.long
def test_command_finds_a_key_that_is_a_uuid(harness: RelayHarness) -> None:
    key = str(uuid.uuid4()).upper()
    (event_id,) = harness.write(1, key=key)
    done = run(harness, key)
    assert (done.exit_code, event_id in done.stdout, "transaction" in done.stdout) == (0, True, False)
    record = json.loads(run(harness, key, "--json").stdout)
    assert (record["known"], [event["id"] for event in record["key_events"]]) == (False, [event_id])
    assert run(harness, "123").exit_code == 3


@pytest.mark.long
def test_events_of_a_key_get_their_own_batches(harness: RelayHarness) -> None:
    harness.write(11, key="9")
    drain(harness.relay(batch_rows=2))
    harness.write(1, key="9")
    harness.db.execute("DELETE FROM public.outbox_batch WHERE seq = 1")
    traces = trace_history(harness.settings(), EventFilter(key="9")).traces[::-1]
    assert [found.batch and found.batch.seq for found in traces] == [None, None, 2, 2, 3, 3, 4, 4, 5, 5, 6, None]
    assert [found.sealed for found in traces] == [True] * 11 + [False]


@pytest.mark.long
def test_outcomes_are_read_before_the_consumer_tables_are_migrated(harness: RelayHarness) -> None:
    (event_id,) = harness.write(1)
    drain(harness.relay())
    consume(harness, lambda event, session: None)
    harness.db.execute("DROP TABLE failure_history CASCADE")
    assert trace_event(harness, event_id).steps[-1].text == "applied by wallet"


@pytest.mark.long
def test_finds_an_id_without_a_timestamp(harness: RelayHarness) -> None:
    harness.write(5)
    event_id = uuid.uuid4()
    harness.write(1, id=event_id)
    harness.write(5)
    assert trace_event(harness, str(event_id)).event is not None


@pytest.mark.long
def test_finds_the_batch_of_a_late_commit(harness: RelayHarness) -> None:
    """Its position is before those of batches that were sealed long before its own."""
    late = harness.connect()
    (event_id,) = harness.write(1, late)
    relay = harness.relay(batch_rows=10)
    for _ in range(3):
        harness.write(15)
        drain(relay)
    assert trace_event(harness, event_id).event is None
    late.commit()
    drain(relay)
    harness.write(5)
    drain(relay)
    found = trace_event(harness, event_id)
    assert found.event is not None
    assert found.batch is not None
    assert (found.event.position, found.batch.seq, found.batch.events) == (1, 7, 1)
    assert found.entry == harness.redis.xrange(harness.key())[45][0].decode()
    harness.db.execute("DELETE FROM public.outbox_batch WHERE seq <= 7")
    found = trace_event(harness, event_id)
    assert (found.sealed, found.batch, states(found)[1]) == (True, None, ("relay", "done"))


@pytest.mark.long
def test_traces_a_job(harness: RelayHarness) -> None:
    (event_id,) = harness.write(1, topic="queue/mail")
    drain(harness.relay())
    found = trace_event(harness, event_id)
    assert found.job is not None
    assert (found.job.status, found.job.fields) == ("ready", {})
    assert ("queue", "open") in states(found)
    shown = json.loads(run(harness, event_id, "--json").stdout)
    assert (shown["job"]["queue"], shown["job"]["status"]) == ("mail", "ready")

    alone = Event(topic="queue/mail", type="mail", payload=1)
    lists = ListTransport.from_url(harness.redis_url, prefix=harness.prefix)
    lists.enqueue([alone])
    lists.close()
    found = trace_event(harness, str(alone.id))
    assert (found.event, found.known, states(found)) == (None, True, [("queue", "done"), ("queue", "open")])


@pytest.mark.long
def test_traces_an_event_missing_from_redis(harness: RelayHarness) -> None:
    harness.transport().open("wallet", [TOPIC])
    (event_id,) = harness.write(1)
    drain(harness.relay())
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    found = trace_event(harness, event_id)
    assert (found.published_batch, found.entry) == (None, None)
    assert ("stream", "open") in states(found)
    without = trace(harness.settings(redis_url="redis://127.0.0.1:1/0"), uuid.UUID(event_id))
    assert without.redis_error
    assert ("stream", "unknown") in states(without)


@pytest.mark.long
def test_command_prints_the_payload_only_on_request(harness: RelayHarness) -> None:
    (event_id,) = harness.write(1, payload={"secret": 1})
    drain(harness.relay())
    done = run(harness, event_id)
    assert done.exit_code == 0, done.stderr
    assert "published, entry" in done.stdout
    assert "batch" not in done.stdout
    assert "secret" not in done.stdout
    found = json.loads(run(harness, event_id, "--json").stdout)
    assert (found["id"], found["batch"]["seq"], found["steps"][0]["place"]) == (event_id, 1, "outbox")
    assert "secret" not in json.dumps(found)
    assert json.loads(run(harness, event_id, "--json", "--payload").stdout)["payload"] == '{"secret":1}'


@pytest.mark.long
def test_events_are_found_by_topic_and_key(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.write(25, key="8")
    written = harness.write(25, key="9")
    harness.write(1, key="9", topic="other")
    harness.write(5, key="8")
    found = json.loads(run(harness, "--topic", TOPIC, "--key", "9", "--json").stdout)
    assert [event["id"] for event in found] == written[:-21:-1]
    lines = [line for line in run(harness, "--key", "9").stdout.splitlines() if not line.startswith(" ")]
    assert len(lines) == 20
    assert lines[-1].split()[2:6] == ["other", "credited", "key", "9"]
    assert run(harness, "--key", "10").exit_code == 3
    monkeypatch.setattr("outbox.diagnostics.read.search._PAGE", 2)
    assert not trace_history(harness.settings(), EventFilter(key="9"), search_seconds=-1).searched
    for words in ([], [written[0], "--key", "9"]):
        assert "--topic" in str(run(harness, *words).exception)


@pytest.mark.long
def test_completes_names_from_the_database(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.transport().open("reports", [TOPIC])
    harness.write(1)
    harness.write(1, topic="queue/mail")
    relay = harness.relay(trim_seconds=0.001)
    drain(relay)
    drain(relay)
    harness.db.execute("INSERT INTO public.outbox_group (stream, name) VALUES (%s, 'a$(touch b)')", (TOPIC,))
    monkeypatch.setenv("DATABASE_URL", harness.database_url)
    monkeypatch.setattr(completion, "_SECONDS", 60)
    assert completion.topics("") == [TOPIC, "queue/mail"]
    assert completion.queues("") == ["mail"]
    assert completion.groups("re") == completion.groups("") == ["reports"], "and nothing that a shell would run"
