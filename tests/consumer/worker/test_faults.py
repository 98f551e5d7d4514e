"""Consumers under network failures, server outages, data loss and process crashes."""

from __future__ import annotations

import random
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Order
from consumer.runtime.shutdown import EXIT_CODE
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.connections import create_transport
from outbox import Event, record
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema
from outbox.transport import StreamTransport
from tests.support.consumer_harness import (
    HANDLERS,
    KEY,
    SITES,
    TOPIC,
    ConsumerHarness,
    QueueHarness,
    both,
    credit,
    logged,
    start_counts,
)
from tests.support.process_tree import is_stopped
from tests.support.proxy import Proxy, port_of, through
from tests.support.versions import each_server
from tests.support.waiting import eventually, fault_seconds


@pytest.fixture
def site(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[ConsumerHarness]:
    """A harness whose consumer group does not exist yet."""
    kind = getattr(request, "param", "stream")
    with ExitStack() as stack:
        harness = SITES[kind](database_url, own_valkey().url, tmp_path, stack, startup_checks=False)
        yield harness
        harness.all_is_well()


# --- lost COMMIT replies ---


def cut_ten_of_twenty(number: int) -> Any:
    """Drop the request of commits 2, 6, … 18 and the reply of commits 4, 8, … 20."""
    if number > 20 or number % 2:
        return None
    return "before" if number % 4 == 2 else "after"


@pytest.mark.long
def test_lost_commit_reply_causes_no_early_acknowledgement(site: ConsumerHarness) -> None:
    """Each transaction has one event, so that every cut affects one. No acknowledgement precedes its ledger row."""
    early: list[int] = []
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("credited", order=Order.ANY, raw=True)
    def apply(event: Any, connection: Any) -> None:
        connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
        connection.execute("UPDATE public.accounts SET balance = balance + 1 WHERE id = 'A'")

    with Proxy(port_of(site.database_url)) as proxy, site.redis.monitor() as monitor, site.connect() as outside:
        settings = ConsumerSettings(
            database_url=through(proxy, site.database_url), redis_url=site.redis_url, batch_size=1, claim_seconds=0.5,
            check_seconds=0.2, block_seconds=0.2, backoff_max_seconds=0.05,
        )  # fmt: skip
        transport = create_transport(settings)
        worker = Worker(consumer, settings, transport=transport)
        worker.run_once()  # keeps the commits of its startup out of the count
        site.add(20)
        proxy.cut_at(b"COMMIT", cut_ten_of_twenty)
        ack = transport.ack

        def checked_ack(group: str, deliveries: Any) -> None:
            ids = [delivery.fields[b"id"].decode() for delivery in deliveries]
            query = "SELECT count(*) FROM public.processed_messages WHERE event_id = ANY (%s::uuid[])"
            row = outside.execute(query, (ids,)).fetchone()
            assert row is not None
            early.append(len(ids) - row[0])
            ack(group, deliveries)

        transport.ack = checked_ack  # type: ignore[method-assign]
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()
        site.settled(20)
        worker.stop()
        thread.join(60)
        assert not thread.is_alive()
        assert proxy.cuts == 10
        assert len(early) >= 20
        assert not any(early)
        site.redis.echo("end")
        acked: Counter[str] = Counter()
        for command in monitor.listen():
            if "ECHO" in command["command"]:
                break
            if command["command"].startswith("XACK"):
                acked.update(command["command"].split()[3:])
        assert len(acked) == 20


@pytest.mark.core
def test_producer_retry_records_each_event_once(site: ConsumerHarness) -> None:
    """The caller's retry is guarded by its own row's primary key, in the transaction of the event.

    The outbox has no unique key on event_id by design: it is append-only and partitioned by position. A retry without a
    row of the caller's own would record the event twice, and consumers would apply it once.
    """
    with site.connect() as connection:
        connection.execute("CREATE TABLE public.payments (id uuid PRIMARY KEY)")
    with Proxy(port_of(site.database_url)) as proxy:
        proxy.cut_at(b"COMMIT", cut_ten_of_twenty)
        url = through(proxy, site.database_url)
        for _ in range(20):
            event = credit()

            def pay(event: Event = event) -> bool:
                with psycopg.connect(url) as connection:
                    connection.execute("INSERT INTO public.payments VALUES (%s)", (event.id,))
                    record(connection, event)
                return True

            with suppress(psycopg.errors.UniqueViolation):  # the first attempt had committed
                eventually(pay, ignoring=(psycopg.OperationalError,))
        assert proxy.cuts == 10
    with site.connect() as connection:
        row = connection.execute("SELECT count(*), count(DISTINCT event_id) FROM public.outbox").fetchone()
    assert row == (20, 20)


# --- PostgreSQL outages and killed consumers ---


@pytest.mark.long
def test_nothing_is_acknowledged_while_postgresql_is_down(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """The outage lasts for ten failed attempts."""
    postgres = own_postgres()
    schema.upgrade(postgres.url, "consumer")
    with ExitStack() as stack:
        site = ConsumerHarness(postgres.url, own_valkey().url, tmp_path, stack)
        process = site.run(
            "consumer",
            "run",
            "shop:wallet",
            "--log-level",
            "debug",
            CONSUMER_LOG_FORMAT="json",
            CONSUMER_BACKOFF_MAX_SECONDS="0.05",
        )
        site.add(1)
        site.settled(1)
        postgres.kill()
        site.add(10)
        eventually(lambda: site.output().count('"consumer_waits"') >= 10)
        assert site.pending() + site.unread() == 10
        postgres.start()
        site.settled(11)
        assert process.poll() is None
        assert "Traceback" not in site.output()


@pytest.mark.long
def test_events_take_effect_once_when_consumers_are_killed(site: ConsumerHarness) -> None:
    """Each kill comes during a batch or just after one."""
    rng, kills = random.Random(20), round(fault_seconds(3, 50))
    number = 50 * kills
    site.add(number)
    settings = {"CONSUMER_CLAIM_SECONDS": "0.2", "CONSUMER_MAX_DELIVERIES": "1000"}
    limited = {"GATE": "closed", "UNGATED_CALLS": "40"}  # leaves work unfinished, however late the kills come
    for _ in range(kills):
        wanted = start_counts(site).total() + rng.randint(1, 30)
        process = site.consumer(CONSUMER_BATCH_SIZE="20", PACE="0.002", **limited, **settings)
        eventually(lambda: start_counts(site).total() >= wanted)  # noqa: B023
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert site.state()[1] < number, "every kill must interrupt work"
    site.consumer(**settings)
    site.settled(number)


@pytest.mark.extended
@both
def test_eight_competing_consumers_reclaim_each_delivery_once(site: ConsumerHarness) -> None:
    site.leave(100)
    barrier = site.folder / "barrier"
    barrier.mkdir()
    for _ in range(8):
        site.consumer(CONSUMER_BATCH_SIZE="10", CONSUMER_CLAIM_SECONDS="30", BARRIER=str(barrier))
    site.settled(100)
    starts = Counter(site.starts.read_text().split())
    assert (len(starts), set(starts.values())) == (100, {1})


# --- processes that freeze or die ---


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "hung"),
    [("stream", False), ("stream", True), ("queue", False)],
    indirect=["site"],
    ids=["stopped", "a handler hangs", "stopped with a job"],
)
def test_frozen_consumer_does_not_block_others(site: ConsumerHarness, hung: bool) -> None:
    """The consumer freezes in a transaction, and commits it after resuming without retaking its lost claims.

    Its acknowledgement of a job that another worker has claimed is rejected.
    """
    gate, held = site.folder / "gate", site.at_first(5)
    site.add(5)
    claim = {"CONSUMER_CLAIM_SECONDS": "60"} if hung else {}  # a late renewal must not cost the hung one its claims
    frozen = site.consumer(GATE=str(gate), CONSUMER_PROCESS_NAME="frozen", CONSUMER_LOG_FORMAT="json", **claim)
    eventually(lambda: site.starts.read_text())
    if not hung:
        frozen.send_signal(signal.SIGSTOP)
    processes = [site.consumer(**claim), site.consumer(**claim)]
    blocked = held if hung else 1  # a stopped process loses its claims, and locks only the event that it is handling
    for number in range(1, 5):
        site.add(10)
        eventually(lambda expected=number * 10 + 5 - blocked: site.state()[1] == expected)  # type: ignore[misc]
    eventually(lambda: site.pending() == blocked)
    if not hung:
        eventually(lambda: b"frozen" not in site.owners())
        frozen.send_signal(signal.SIGCONT)
        eventually(lambda: logged(site, "claim_lost"))
    if isinstance(site, QueueHarness):  # stop the new owner, so that the resumed consumer acknowledges first
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        eventually(lambda: all(is_stopped(process.pid) for process in processes))
        gate.touch()
        eventually(lambda: ("queue/accounts", 1) in [(r.get("stream"), r["lost"]) for r in logged(site, "claim_lost")])
        for process in processes:
            process.send_signal(signal.SIGCONT)
        site.settled(45)
        assert site.statuses() == {"completed": 45}
    else:
        gate.touch()
        site.settled(45)
    assert [process.poll() for process in (frozen, *processes)] == [None] * 3
    assert "Traceback" not in site.output()


FREEZES = """
from consumer.ledger.processed import ProcessedMessages

insert_one = ProcessedMessages.insert_one

def frozen(*arguments):
    if os.environ.get("FREEZES"):
        del os.environ["FREEZES"]
        os.kill(os.getpid(), signal.SIGSTOP)
    return insert_one(*arguments)

ProcessedMessages.insert_one = frozen
"""


@pytest.mark.long
@both
@pytest.mark.parametrize("where", ["before it inserts", "in a transaction that is ended"])
def test_resumed_consumer_skips_events_finished_by_others(site: ConsumerHarness, where: str) -> None:
    """Another worker reclaims and finishes the deliveries before the frozen one resumes."""
    early = where == "before it inserts"
    site.hand_out(HANDLERS + FREEZES)
    gate, held = site.folder / "gate", site.at_first(5)
    site.add(5)
    with site.connect() as connection:
        if not early:
            name = connection.info.dbname
            connection.execute(f"ALTER DATABASE \"{name}\" SET idle_in_transaction_session_timeout = '500ms'")
        late = site.consumer(CONSUMER_PROCESS_NAME="late", **({"FREEZES": "1"} if early else {"GATE": str(gate)}))
        if not early:
            eventually(lambda: site.starts.read_text())
            late.send_signal(signal.SIGSTOP)
            connection.execute(f'ALTER DATABASE "{name}" RESET ALL')  # the remaining transactions must succeed
        eventually(lambda: is_stopped(late.pid) and site.owners() == {b"late": held})
        assert bool(site.starts.read_text()) is not early
        other = site.consumer()
        site.settled(5)
        other.terminate()
        assert other.wait(60) == 0
        gate.touch()
        late.send_signal(signal.SIGCONT)
        site.add(1)
        site.settled(6)  # the resumed consumer handles its stale deliveries first
        assert site.waiting() == 0
    assert len(site.starts.read_text().split()) == 6 + (not early), "finished events must not run again"
    if isinstance(site, QueueHarness):
        assert site.statuses() == {"completed": 6}


@pytest.mark.core
@pytest.mark.long
def test_poison_message_does_not_block_other_events(site: ConsumerHarness) -> None:
    site.add(20)
    ids = [entry[b"id"].decode() for _, entry in site.redis.xrange(KEY)]
    poison = ids[7]
    rounds = 0

    def others_are_done() -> bool:
        nonlocal rounds
        rounds += 1
        if rounds == 3:
            site.add(10)  # never fetched together with the poison message
        site.consumer(DEADLY=poison, CONSUMER_CLAIM_SECONDS="0.3").wait(60)
        return site.state()[1] == 29 and site.pending() == 1

    eventually(others_are_done, 300)
    assert rounds <= 7
    assert site.starts.read_text().split().count(poison) <= rounds
    site.consumer()  # with a fixed handler
    site.settled(30)


@pytest.mark.long
def test_removing_names_during_a_restart_loses_nothing(site: ConsumerHarness) -> None:
    """c1 is killed with ten deliveries. Names are removed repeatedly while another worker and a new c1 run."""
    site.add(10)
    first = site.consumer(CONSUMER_PROCESS_NAME="c1", GATE=str(site.folder / "gate"))
    eventually(lambda: site.pending() == 10)
    first.kill()
    removed: list[str] = []
    transport = StreamTransport.from_url(site.redis_url)
    for name in ("c2", "c1"):
        site.consumer(CONSUMER_PROCESS_NAME=name)

    def applied(number: int) -> bool:
        removed.extend(transport.forget_consumers("ledger", TOPIC, 0))
        return site.state()[0] >= number

    eventually(lambda: applied(10))
    site.add(10)
    eventually(lambda: applied(20))
    eventually(lambda: applied(20) and "c1" in removed)
    transport.close()
    site.settled(20)
    assert len(site.redis.xinfo_consumers(KEY, "ledger")) <= 3


# --- Redis data loss ---


@pytest.mark.long
@pytest.mark.parametrize("name", each_server(others=pytest.mark.extended))
def test_consumer_recovers_from_deleted_streams_and_groups(
    name: str, database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    with ExitStack() as stack:
        site = ConsumerHarness(database_url, own_valkey(name).url, tmp_path, stack)
        processes = [site.run("outbox", "relay"), site.consumer(CONSUMER_BLOCK_SECONDS="2")]
        site.record(5)
        site.settled(5)
        faults = [
            lambda: site.redis.flushall(),
            lambda: site.redis.delete(KEY),
            lambda: site.redis.delete(KEY, f"{KEY}:relay"),
            lambda: site.redis.xgroup_destroy(KEY, "ledger"),
        ]
        for number, fault in enumerate(faults, 1):
            fault()
            site.record(5)
            site.settled(5 + 5 * number)

        # The stream is deleted and recreated with new entries while the consumer is suspended.
        relay, consumer = processes
        consumer.send_signal(signal.SIGSTOP)
        site.redis.delete(KEY)
        ids = site.record(5)
        eventually(lambda: ids <= {entry[b"id"].decode() for _, entry in site.redis.xrange(KEY)})
        assert relay.poll() is None
        consumer.send_signal(signal.SIGCONT)
        site.settled(10 + 5 * len(faults))
        assert [process.poll() for process in processes] == [None, None]
        assert "Traceback" not in site.output()


# --- SIGTERM ---


@pytest.mark.long
@pytest.mark.parametrize("busy", [False, True], ids=["idle", "acknowledging"])
def test_sigterm_stops_a_consumer_while_redis_hangs(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, busy: bool
) -> None:
    """The outstanding request times out. The ledger deduplicates any unacknowledged delivery."""
    with ExitStack() as stack:
        server = own_valkey()
        site = ConsumerHarness(database_url, server.url, tmp_path, stack)
        gate = tmp_path / "gate"
        environment = {"GATE": str(gate)} if busy else {}
        process = site.consumer(CONSUMER_REDIS_TIMEOUT_SECONDS="0.5", **environment)
        site.add(1)
        eventually(lambda: site.starts.read_text())
        if not busy:
            site.settled(1)
        server.pause()
        try:
            gate.touch()
            eventually(lambda: site.state() == (1, 1, 1, 1))
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0
        finally:
            server.resume()
        assert site.pending() in (0, int(busy))  # an acknowledgement in flight may still arrive
        site.consumer()
        site.settled(1)


@pytest.mark.long
def test_sigterm_stops_a_consumer_while_postgresql_hangs(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """The delivery is released even though PostgreSQL does not respond to the cancellation."""
    server = own_postgres()
    schema.upgrade(server.url, "consumer")
    with ExitStack() as stack:
        site = ConsumerHarness(server.url, own_valkey().url, tmp_path, stack)
        gate = tmp_path / "gate"
        process = site.consumer(GATE=str(gate), CONSUMER_DRAIN_SECONDS="0.3", CONSUMER_CLAIM_SECONDS="3600")
        site.add(1)
        eventually(lambda: site.starts.read_text())
        server.pause()
        try:
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == EXIT_CODE
        finally:
            server.resume()
        assert site.delivered() == [0]
        gate.touch()
        site.consumer(CONSUMER_CLAIM_SECONDS="3600")
        site.settled(1)
