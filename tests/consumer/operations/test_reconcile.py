"""Comparing an outbox with a ledger, and republishing missing events."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

from consumer import Consumer
from consumer.operations.acknowledgements import Acknowledgements
from consumer.operations.reconcile import Report, reconcile
from outbox.embedded import ValkeyServer
from outbox.errors import TransportUnavailable
from outbox.store import Store
from outbox.transport import Router, replay_stream, stream_of
from tests.outbox.relay.groups import eager_relay
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, RelayHarness, clerk, drain, ledger
from tests.support.waiting import eventually


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        yield created


def compare(harness: RelayHarness, consumer: Consumer = ledger) -> Report:
    transport = Router.from_url(harness.redis_url, prefix=harness.prefix)
    with harness.connect() as outbox, harness.connect() as other, closing(transport):
        now = Store().events.now(outbox)
        return reconcile(consumer, outbox, other, since=now - timedelta(days=1), now=now, transport=transport)


def store_acknowledgement(harness: RelayHarness) -> None:
    """Record in the outbox that the consumer has acknowledged every batch."""
    harness.db.execute(
        "INSERT INTO public.outbox_group (stream, name, acked) SELECT %s, 'ledger', max(seq) FROM public.outbox_batch",
        (TOPIC,),
    )


def summarize(report: Report) -> tuple[int, int, list[str], list[str], list[str]]:
    missing, late, extra = (
        [str(event_id) for event_id in kind] for kind in (report.missing, report.late, report.extra)
    )
    assert (len(missing), len(late), len(extra)) == (len(report.missing), len(report.late), len(report.extra))
    return report.compared, report.dead, missing, late, extra


def command(
    harness: RelayHarness, *arguments: str, program: Sequence[str] = ("-m", "consumer"), **environment: str
) -> subprocess.CompletedProcess[str]:
    addresses = {
        "DATABASE_URL": harness.database_url,
        "REDIS_URL": harness.redis_url,
        "OUTBOX_KEY_PREFIX": harness.prefix,
    }
    return forkserver.run(
        [sys.executable, *program, "reconcile", "tests.support.relay_harness:ledger", *arguments],
        cwd=ROOT,
        env=os.environ | addresses | environment,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.long
def test_no_differences_when_all_events_are_applied(harness: RelayHarness) -> None:
    harness.write(50)
    harness.write(3, topic="other")
    drain(harness.relay())
    harness.consume()
    harness.write(2, type="unhandled")
    assert summarize(compare(harness)) == (50, 0, [], [], [])


@pytest.mark.long
def test_missing_late_extra_and_dead_events_are_reported(harness: RelayHarness) -> None:
    ids = harness.write(100)
    drain(harness.relay())
    harness.consume()
    lost = sorted(ids[10:13])
    harness.db.execute("DELETE FROM public.processed_messages WHERE event_id = ANY (%s::uuid[])", (lost,))
    harness.db.execute("UPDATE public.processed_messages SET outcome = 'dead' WHERE event_id = %s", (ids[20],))
    unrecorded = uuid.uuid4()
    harness.db.execute(
        "INSERT INTO public.processed_messages (consumer, event_id) VALUES ('ledger', %s)", (unrecorded,)
    )
    unpublished = harness.write(2)
    assert summarize(compare(harness)) == (102, 1, lost, sorted(unpublished), [str(unrecorded)])


@pytest.mark.long
@pytest.mark.parametrize("lanes", [1, 2])
def test_each_event_is_missing_once_it_is_acknowledged_whatever_its_age(harness: RelayHarness, lanes: int) -> None:
    """One batch has pending, acknowledged and undelivered entries, and later batches follow it."""
    relay = harness.relay(lanes={TOPIC: lanes})
    ids = harness.write(150)
    drain(relay)
    ids += harness.write(3)
    drain(relay)
    harness.db.execute("UPDATE public.outbox SET created_at = created_at - interval '1 hour'")
    assert summarize(compare(harness)) == (153, 0, [], sorted(ids), []), "the consumer has yet to start"
    key = harness.key(stream_of(TOPIC, "A", lanes))
    harness.redis.xgroup_create(key, "ledger", "0")
    [(_, entries)] = harness.redis.xreadgroup("ledger", "worker", {key: ">"}, count=120)
    harness.redis.xack(key, "ledger", entries[1][0], entries[110][0])
    lost = {ids[1], ids[110]}
    assert summarize(compare(harness)) == (153, 0, sorted(lost), sorted(set(ids) - lost), [])


@pytest.mark.long
def test_stored_acknowledgements_decide_after_redis_has_lost_its_data(harness: RelayHarness) -> None:
    relay = harness.relay()
    acknowledged = harness.write(2)
    drain(relay)
    store_acknowledgement(harness)
    republished = harness.write(2)
    drain(relay)
    harness.redis.delete(harness.key())
    assert summarize(compare(harness)) == (4, 0, sorted(acknowledged), sorted(republished), [])


@pytest.mark.long
def test_events_that_were_trimmed_before_the_consumer_began_are_missing(harness: RelayHarness) -> None:
    relay = harness.relay()
    trimmed = harness.write(2)
    drain(relay)
    retained = harness.write(2)
    drain(relay)
    harness.redis.xtrim(harness.key(), maxlen=2, approximate=False)
    assert summarize(compare(harness)) == (4, 0, sorted(trimmed), sorted(retained), [])


@pytest.mark.long
def test_event_that_is_processed_during_the_comparison_is_not_missing(harness, monkeypatch) -> None:
    harness.write(3)
    drain(harness.relay())
    among = Acknowledgements.among

    def consume_first(*arguments):
        harness.consume()
        return among(*arguments)

    monkeypatch.setattr(Acknowledgements, "among", consume_first)
    assert not compare(harness).missing
    assert harness.effects().total() == 3


@pytest.mark.long
def test_comparison_fails_if_only_an_unavailable_redis_could_decide(harness, monkeypatch) -> None:
    def fail(*_):
        raise TransportUnavailable("Redis: timeout", "TimeoutError")

    ids = harness.write(2)
    drain(harness.relay())
    monkeypatch.setattr(Router, "markers", fail)
    with pytest.raises(TransportUnavailable):
        compare(harness)
    store_acknowledgement(harness)
    assert summarize(compare(harness)) == (2, 0, sorted(ids), [], [])


@pytest.mark.long
def test_job_is_missing_once_it_has_left_its_queue(harness: RelayHarness) -> None:
    topic = clerk.topics[0]
    ids = harness.write(2, topic=topic, key=None, version=None)
    drain(harness.relay())
    assert summarize(compare(harness, clerk)) == (2, 0, [], sorted(ids), [])
    harness.redis.zrem(f"{harness.key(topic)}:batches", ids[1])
    assert summarize(compare(harness, clerk)) == (2, 0, [ids[1]], [ids[0]], [])


@pytest.mark.long
def test_waiting_events_are_neither_missing_nor_dead(harness: RelayHarness) -> None:
    ids = harness.write(10)
    drain(harness.relay())
    harness.consume()
    harness.db.execute(
        "UPDATE public.processed_messages SET outcome = 'waiting' WHERE event_id = ANY (%s::uuid[])", (ids[:3],)
    )
    report = compare(harness)
    assert (summarize(report), report.waiting) == ((10, 0, [], [], []), 3)
    output = command(harness)
    assert output.returncode == 0
    assert re.fullmatch("3 .*consumer waiting ledger", output.stdout.splitlines()[1])


@pytest.mark.long
def test_events_recorded_before_the_period_are_not_extra(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.write(5)
    harness.db.execute("UPDATE public.outbox SET created_at = created_at - interval '3 days'")
    drain(harness.relay())
    harness.consume()
    assert summarize(compare(harness)) == (0, 0, [], [], [])
    monkeypatch.setattr("consumer.operations.reconcile._LOOKUP_BATCH", 2)
    unrecorded = sorted(str(uuid.uuid4()) for _ in range(5))
    harness.db.execute(
        "INSERT INTO public.processed_messages (consumer, event_id) SELECT 'ledger', unnest(%s::uuid[])", (unrecorded,)
    )
    assert summarize(compare(harness)) == (0, 0, [], [], unrecorded)


@pytest.mark.long
def test_events_purged_from_the_outbox_are_not_extra(harness: RelayHarness) -> None:
    """This holds whether they were applied promptly or long after they were recorded."""
    before, late = harness.write(3), harness.write(2)
    kept = harness.write(2)
    drain(harness.relay())
    harness.consume()
    harness.db.execute("UPDATE public.outbox SET created_at = created_at + interval '1 hour'")
    harness.db.execute("DELETE FROM public.outbox WHERE event_id = ANY (%s::uuid[])", (before + late,))
    harness.db.execute(
        "UPDATE public.processed_messages SET processed_at = processed_at + interval '2 hours' "
        "WHERE event_id = ANY (%s::uuid[])",
        (late + kept,),
    )
    report = compare(harness)
    assert (summarize(report), report.older) == ((2, 0, [], [], []), 5)
    unrecorded = uuid.uuid4()
    harness.db.execute(
        "INSERT INTO public.processed_messages (consumer, event_id, processed_at) "
        "VALUES ('ledger', %s, now() + interval '2 hours')",
        (unrecorded,),
    )
    assert summarize(compare(harness)) == (2, 0, [], [], [str(unrecorded)])
    output = command(harness)
    assert output.returncode == 3
    assert output.stdout.splitlines()[-1].startswith("5 processed events predate")


@pytest.mark.long
def test_repair_republishes_to_one_consumer_across_two_databases(
    harness: RelayHarness, consumer_database_url: str
) -> None:
    ids = harness.write(30)
    drain(harness.relay())
    with RelayHarness(consumer_database_url, harness.redis_url, harness.prefix) as theirs:
        theirs.consume()
        theirs.db.execute("DELETE FROM public.processed_messages WHERE event_id = ANY (%s::uuid[])", (ids[:4],))
        theirs.db.execute("DELETE FROM public.effects WHERE event_id = ANY (%s::uuid[])", (ids[:4],))
        environment = {"OUTBOX_DATABASE_URL": harness.database_url, "DATABASE_URL": consumer_database_url}
        done = command(harness, "--repair", **environment)
        assert done.returncode == 3, done.stderr
        assert "30 events compared" in done.stdout
        assert "4 missing" in done.stdout
        assert "4 republished to ledger only" in done.stderr
        assert harness.length() == 30
        assert theirs.consume() == Counter(dict.fromkeys(ids, 1))
        clean = command(harness, "--json", **environment)
        assert clean.returncode == 0, clean.stderr
        assert json.loads(clean.stdout)["compared"] == 30


@pytest.mark.long
def test_consumers_database_is_named_before_a_migration_is_suggested(harness, consumer_database_url):
    refused = command(harness, DATABASE_URL=consumer_database_url)
    assert refused.returncode != 0
    assert re.search("OUTBOX_DATABASE_URL.*run: outbox migrate", refused.stderr), refused.stderr


@pytest.mark.long
def test_json_includes_every_id(harness: RelayHarness) -> None:
    harness.make_tables()
    ids = harness.write(120)
    assert command(harness, "--days", "1000000").returncode == 2, "there is no such date"
    drain(harness.relay())
    found = json.loads(command(harness, "--json").stdout)
    assert (found["missing"], found["late"]) == ([], sorted(ids))
    store_acknowledgement(harness)
    found = json.loads(command(harness, "--json").stdout)
    assert found == {
        "compared": 120,
        "dead": 0,
        "waiting": 0,
        "older": 0,
        "missing_count": 120,
        "late_count": 0,
        "extra_count": 0,
        "missing": sorted(ids),
        "late": [],
        "extra": [],
        "unrestorable_count": 0,
        "unrestorable": [],
        "reused_ids_count": 0,
        "reused_ids": [],
        "before_start": 0,
        "lost_versions": [],
        "outbox": None,
        "unchecked": 0,
        "unchecked_outboxes": [],
        "uncompared_topics": {},
    }


REPAIR = ("consumer", "reconcile", "tests.support.relay_harness:ledger", "--repair", "--rate", "0")

#: Back-pressure keeps a repair within one step (500 events) of the consumer, so it cannot finish before the fault.
SHORT_STREAM = {"OUTBOX_MAX_STREAM_LENGTH": "100"}


@pytest.mark.long
def test_an_interrupted_repair_can_be_resumed(harness: RelayHarness, tmp_path: Path) -> None:
    """Events processed between the runs are no longer missing."""
    ids = harness.write(700)
    drain(harness.relay())
    store_acknowledgement(harness)
    harness.redis.delete(harness.key())
    harness.make_tables()
    stream, log = replay_stream(TOPIC, "ledger"), tmp_path / "log"
    process = harness.start(*REPAIR, log=log, **SHORT_STREAM)
    eventually(lambda: harness.length(stream))
    process.terminate()
    assert process.wait(60) == 3
    assert "500 republished" in log.read_text()
    assert harness.consume().total() == 500
    assert harness.start(*REPAIR, log=log).wait(60) == 3
    assert "\n200 missing" in log.read_text()
    assert harness.length(stream) == 700
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


@pytest.mark.long
def test_repair_restores_events_of_a_stream_that_was_replaced_with_the_same_ids(harness: RelayHarness) -> None:
    """The relay takes such a stream for the original, so the manual prescribes a repair."""
    ids = harness.write(3)
    relay = eager_relay(harness)
    relay()
    entries = harness.redis.xrange(harness.key())
    harness.redis.delete(harness.key())
    for entry_id, _ in entries:
        harness.redis.xadd(harness.key(), {"id": "external"}, entry_id)
    relay()
    assert harness.consume().total() == 0
    repair = command(harness, "--repair")
    assert repair.returncode == 3, repair.stderr
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


#: The handler of effect N waits while another session holds advisory lock N.
WAIT_FOR_ADVISORY_LOCK = """
    CREATE FUNCTION public.wait_for_lock() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock(NEW.number); RETURN NEW; END';
    CREATE TRIGGER wait_for_lock BEFORE INSERT ON public.effects FOR EACH ROW EXECUTE FUNCTION public.wait_for_lock()
"""
BLOCKED_BY_THIS_SESSION = "SELECT count(*) FROM pg_stat_activity WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"


@pytest.mark.long
def test_concurrent_repairs_survive_redis_data_loss(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """Every event is applied exactly once by a consumer that runs throughout."""
    server, log, faults_at = own_valkey(), tmp_path / "log", (200, 600)
    with RelayHarness(database_url, server.url) as harness:
        ids = harness.write(1000) + harness.write(500)
        harness.make_tables()
        assert drain(harness.relay()).published == 1500
        store_acknowledgement(harness)
        harness.redis.flushall()
        harness.db.execute(WAIT_FOR_ADVISORY_LOCK)
        for effect in faults_at:
            harness.db.execute("SELECT pg_advisory_lock(%s)", (effect,))
        repairs = [harness.start(*REPAIR, log=log, **SHORT_STREAM) for _ in range(2)]
        eventually(lambda: log.read_text().count("1,500 missing") == 2)
        consumer = harness.start(*harness.consumer, CONSUMER_BACKOFF_MAX_SECONDS="0.2")
        for effect in faults_at:
            eventually(lambda: harness.one(BLOCKED_BY_THIS_SESSION))
            server.kill()
            server.start()
            harness.db.execute("SELECT pg_advisory_unlock(%s)", (effect,))
        assert [process.wait(120) for process in repairs] == [3, 3], log.read_text()
        assert "restarting" in log.read_text()
        eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)), poll_seconds=0.2)
        consumer.terminate()
        assert consumer.wait(60) == 0
        assert harness.start(*REPAIR).wait(60) == 0


#: Runs the command and prints its peak memory. A direct child would inherit the peak of the test process.
MEASURED = """
import os, subprocess, sys
child = subprocess.Popen([sys.executable, "-m", "consumer", *sys.argv[1:]])
_, status, used = os.wait4(child.pid, 0)
print(used.ru_maxrss, file=sys.stderr)
sys.exit(os.waitstatus_to_exitcode(status))
"""


@pytest.mark.extended
def test_a_large_comparison_is_exact_and_uses_bounded_memory(harness: RelayHarness) -> None:
    """The missing IDs exceed the in-memory buffer, and the extra IDs exceed one lookup batch."""
    harness.db.execute("DROP INDEX public.outbox_xid")  # only relays need it, and it takes long to fill
    harness.db.execute("""
        INSERT INTO public.outbox (event_id, topic, type, key, version, data)
        SELECT ('01a00000-0000-7000-8000-' || lpad(to_hex(i), 12, '0'))::uuid,
               'accounts', 'credited', 'A', i, '1'::bytea
        FROM generate_series(1, 300000) i
    """)
    harness.db.execute("""
        INSERT INTO public.processed_messages (consumer, event_id)
        SELECT 'ledger', event_id FROM public.outbox WHERE version BETWEEN 50001 AND 280000
    """)
    harness.db.execute("""
        INSERT INTO public.processed_messages (consumer, event_id)
        SELECT 'ledger', gen_random_uuid() FROM generate_series(1, 110000)
    """)
    harness.db.execute("""
        INSERT INTO public.outbox_batch (seq, epoch, prev, snap, after, last, done, events, sealed_by)
        VALUES (1, 1, '1:1:', pg_current_snapshot(), 0, 280000, false, 280000, pg_current_xact_id())
    """)
    store_acknowledgement(harness)
    harness.db.execute("ANALYZE public.outbox, public.processed_messages")
    done = command(harness, "--json", "--repair", "--rate", "0", program=("-c", MEASURED))
    assert done.returncode == 3, done.stderr
    found, (*_, peak_kib) = json.loads(done.stdout), done.stderr.split()
    counts = {kind: found[f"{kind}_count"] for kind in ("missing", "late", "extra")}
    assert counts == {"missing": 50_000, "late": 20_000, "extra": 110_000}
    assert {kind: len(set(found[kind])) for kind in counts} == counts
    assert harness.length(replay_stream(TOPIC, "ledger")) == 50_000
    assert set(harness.ids(replay_stream(TOPIC, "ledger"))) == set(found["missing"])
    assert int(peak_kib) < 160 * 1024, "130 MiB are usual"
