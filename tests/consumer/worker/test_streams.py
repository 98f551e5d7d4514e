"""Workers on Redis streams: end-to-end delivery, client options and lanes."""

from __future__ import annotations

import hashlib
import logging
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from decimal import Decimal
from typing import Any

import psycopg
import pytest
import redis
from psycopg import sql
from redis._parsers import _HiredisParser, _RESP2Parser
from redis.utils import HIREDIS_AVAILABLE

from consumer import Consumer, Envelope, Order
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.shared_state import WorkerState
from outbox import Event, Writer
from outbox.errors import SettingsError, TransportError
from outbox.postgres import schema as schemas
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import Router, StreamTransport, stream_of
from tests.support import loop_clock
from tests.support.catalog import existing_partitions
from tests.support.probing import refusing_port
from tests.support.restore import records
from tests.support.routing import routed
from tests.support.stream_harness import StreamHarness, drain, event
from tests.support.waiting import eventually
from tests.support.wallet import SOON, TOPIC, credit, entry, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str) -> Iterator[StreamHarness]:
    with ExitStack() as stack:
        yield StreamHarness(database_url, redis_url, prefix, stack)


def five_credits() -> list[Event]:
    return [event("credited", {"amount": "50.00"}, key="A") for _ in range(5)]


# --- end to end ---


@pytest.mark.long
def test_a_consumer_that_starts_late_receives_earlier_events(site: StreamHarness) -> None:
    """A new group starts at the beginning of the stream, and an idle consumer blocks instead of polling."""
    site.record(*five_credits())
    site.relay().run_once()
    worker = site.worker(wallet(), block_seconds=0.2, check_seconds=0.2, claim_seconds=0.5)
    assert drain(worker, 5) == {APPLIED: 5}
    assert site.count("SELECT balance FROM public.accounts") == 250
    assert (site.effects, site.pending()) == (5, 0)
    assert drain(site.worker(wallet(name="newcomer")), 5) == {APPLIED: 5}

    def reads() -> int:
        return int(site.redis.info("commandstats").get("cmdstat_xreadgroup", {}).get("calls", 0))

    seconds = []
    thread = threading.Thread(target=worker.run, daemon=True)
    before = reads()
    started = site.redis.time()
    thread.start()

    def enough_reads() -> bool:
        now = site.redis.time()
        seconds.append(now[0] - started[0] + (now[1] - started[1]) / 1e6)
        return reads() - before >= 8

    eventually(enough_reads)
    worker.stop()
    thread.join(60)
    assert not thread.is_alive()
    assert (reads() - before - 1) / seconds[-1] < 100, "an idle worker blocks in its reads"


def counting(name: str) -> Consumer:
    """Return a consumer that records one effect per event under its name."""
    consumer = Consumer(name, topics=[TOPIC])

    @consumer.on("credited", order=Order.ANY, raw=True)
    def count(event: Envelope, connection: Any) -> None:
        connection.execute("INSERT INTO public.effects VALUES (%s, %s, 50)", (name, event.id))

    return consumer


@pytest.mark.long
def test_each_group_on_a_stream_receives_every_event(site: StreamHarness) -> None:
    """Trimming keeps the entries that a stopped group has not acknowledged."""
    relay = site.relay(stream_keep_seconds=0, trim_seconds=0.001)
    site.worker(counting("mailer")).run_once()  # creates the group
    site.record(*five_credits())
    relay.run_once()
    assert drain(site.worker(counting("ledger")), 5) == {APPLIED: 5}
    for _ in range(3):
        loop_clock.advance(0.002)
        relay.run_once()
        assert site.redis.xlen(site.key()) == 5
    assert drain(site.worker(counting("mailer")), 5) == {APPLIED: 5}
    for query in (
        "SELECT consumer, count(*) FROM public.effects GROUP BY 1 ORDER BY 1",
        "SELECT consumer, count(*) FROM public.processed_messages GROUP BY 1 ORDER BY 1",
    ):
        assert site.sql.execute(query).fetchall() == [("ledger", 5), ("mailer", 5)]
    assert (site.pending("ledger"), site.pending("mailer")) == (0, 0)
    eventually(lambda: relay.run_once() and site.redis.xlen(site.key()) <= 1)  # the newest one stays


@pytest.mark.long
def test_no_read_is_noack_and_no_ack_precedes_its_commit(site: StreamHarness) -> None:
    """Checks the commands with MONITOR, and the ledger from another session at each XACK."""
    site.record(*five_credits())
    site.relay().run_once()
    failed: set[Any] = set()
    consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)

    @consumer.on("credited", order=Order.ANY)
    def fails_once(event: Envelope, session: Any) -> None:
        credit(event, session)
        if len(failed) < 2 and event.delivery_count == 1:
            failed.add(event.id)
            raise RuntimeError("first time")

    commands: list[str] = []
    early: list[int] = []
    with site.redis.monitor() as monitor:
        transport = Router.from_url(site.addresses["redis_url"], prefix=site.addresses["key_prefix"])
        worker = site.worker(consumer, transport=transport)
        ack = transport.ack

        def checked_ack(group: str, deliveries: Any) -> None:
            ids = [delivery.fields[b"id"].decode() for delivery in deliveries]
            query = "SELECT count(*) FROM public.processed_messages WHERE event_id = ANY (%s::uuid[])"
            row = site.sql.execute(query, (ids,)).fetchone()
            assert row is not None
            early.append(len(ids) - row[0])
            ack(group, deliveries)

        transport.ack = checked_ack  # type: ignore[method-assign]
        drain(worker, 5)
        site.redis.echo("end")
        for command in monitor.listen():
            if "ECHO" in command["command"]:
                break
            if site.key() in command["command"]:
                commands.append(command["command"])
    assert len(failed) == 2
    assert early
    assert not any(early)
    assert (site.effects, site.pending()) == (5, 0)
    assert any(command.startswith("XREADGROUP") for command in commands)
    assert not [command for command in commands if "NOACK" in command]
    acked = [len(command.split()) - 3 for command in commands if command.startswith("XACK")]
    assert sum(acked) == 5  # none for a failed one, and none twice


@pytest.mark.long
def test_two_databases_with_odd_schema_names_and_an_empty_search_path(
    empty_database_url: str, database_url: str, redis_url: str, prefix: str
) -> None:
    """The outbox and the consumer run their maintenance in separate databases."""
    theirs, ours = (f"{url}?options=-c%20search_path%3D" for url in (empty_database_url, database_url))
    schemas.upgrade(theirs, "outbox", schema="Té x")
    schemas.upgrade(ours, "consumer", schema="Sel ect")
    addresses = {"redis_url": redis_url, "key_prefix": prefix}
    writer = Writer(schema="Té x")
    relay = Relay(
        RelaySettings(
            database_url=theirs, schema_name="Té x", partition_rows=1000, stream_keep_seconds=0, trim_seconds=0.001,
            **addresses,
        )
    )  # fmt: skip
    seen: list[Any] = []
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("credited", order=Order.ANY)(lambda event, session: seen.append(event.payload))
    consumer.on("renamed", order=Order.LATEST)(lambda event, session: seen.append(event.payload))
    settings = ConsumerSettings(database_url=ours, schema_name="Sel ect", block_seconds=0.02, **addresses)
    worker = Worker(consumer, settings)
    try:
        for number in range(3):
            with psycopg.connect(theirs) as connection:
                renamed = event("renamed", f"r{number}", key="A", version=number)
                writer.record(connection, event("credited", number), renamed, event("renamed", "unversioned"))
            relay.run_once()
            assert drain(worker, 3) == {APPLIED: 2, DEAD: 1}
        assert seen == [0, "r0", 1, "r1", 2, "r2"]
        with redis.Redis.from_url(redis_url) as client:
            eventually(lambda: relay.run_once() and client.xlen(f"{prefix}{{{TOPIC}}}") <= 1)  # trimmed
    finally:
        relay.close()
        worker.close()
    with psycopg.connect(empty_database_url) as connection:
        assert len(existing_partitions(connection, "Té x", "outbox")) > 2
        assert connection.execute('SELECT count(*), min(name) FROM "Té x".outbox_group').fetchone() == (1, "ledger")
        assert connection.execute("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'").fetchone() == (0,)
    with psycopg.connect(database_url) as connection:
        assert len(existing_partitions(connection, "Sel ect", "processed_messages")) > 2
        for table, rows in (("processed_messages", 9), ("dead_letters", 3), ("entity_versions", 1)):
            count = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier("Sel ect", table))
            assert connection.execute(count).fetchone() == (rows,)
            # The template's tables are there too, and stay empty.
            count = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier("public", table))
            assert connection.execute(count).fetchone() == (0,)


VALUES: list[Any] = [
    9007199254740993, 9223372036854775807, -1, 0.1234567890123456789, Decimal("1234567890.123456789"),
    Decimal("1E+3"), Decimal("0.10"),
]  # fmt: skip


@pytest.mark.long
def test_numbers_arrive_as_they_were_written(site: StreamHarness) -> None:
    """Integers and floats are exact, Decimals become exact strings, and the bytes never change."""
    recorded = event("numbers", {"values": VALUES, "map": {str(n): v for n, v in enumerate(VALUES)}})
    seen: list[Envelope] = []
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("numbers", order=Order.ANY)(lambda event, session: seen.append(event))
    site.record(recorded)
    site.relay().run_once()
    drain(site.worker(consumer), 1)
    got = seen[0].payload["values"]
    assert got[:4] == VALUES[:4]
    assert [type(value) for value in got[:4]] == [int, int, int, float]
    assert [Decimal(value) for value in got[4:]] == VALUES[4:]
    assert got[4:] == ["1234567890.123456789", "1E+3", "0.10"]
    assert sum([Decimal(got[6])] * 3) == Decimal("0.30")
    stored = site.count("SELECT data FROM public.outbox")
    ((_, fields),) = site.redis.xrange(site.key())
    assert len({hashlib.sha256(data).digest() for data in (recorded.data, stored, fields[b"data"], seen[0].data)}) == 1


@pytest.mark.long
def test_empty_payloads_are_delivered_unchanged(site: StreamHarness) -> None:
    payloads: list[Any] = [None, {}, [], "", 0, False]
    seen: list[Any] = []
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("empty", order=Order.ANY)(lambda event, session: seen.append(event.payload))
    site.record(*(event("empty", payload) for payload in payloads))
    site.record(event("empty", b"", content_type="application/octet-stream"))
    site.relay().run_once()
    assert drain(site.worker(consumer), 7) == {APPLIED: 7}
    assert seen == [*payloads, b""]
    assert [type(value) for value in seen] == [type(value) for value in [*payloads, b""]]


@pytest.mark.long
@pytest.mark.parametrize(
    "threshold", [pytest.param(None, marks=pytest.mark.extended), 5], ids=["nothing prepared", "prepared"]
)
def test_running_processes_continue_after_a_column_is_added(
    site: StreamHarness, threshold: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    """No statement fails, although prepared statements predate the column."""
    relay, worker = site.relay(), site.worker(wallet(), prepare_threshold=threshold)

    def change(version: int) -> list[Event]:
        return [
            event("credited", {"amount": "1.00"}, key="A"),
            event("renamed", {"name": f"n{version}"}, key="A", version=version),
        ]

    for version in range(12):  # exceeds the prepare threshold
        site.record(*change(version))
        relay.run_once()
        assert drain(worker, 2) == {APPLIED: 2}
    for table in ("outbox", "outbox_batch", "processed_messages", "entity_versions", "dead_letters"):
        site.sql.execute(f"ALTER TABLE public.{table} ADD COLUMN note text")
    site.record(*five_credits(), *change(12))
    assert relay.run_once().published == 7
    assert drain(worker, 7) == {APPLIED: 7}
    assert not [record for record in caplog.records if getattr(record, "action", "").endswith("_failed")]
    assert (site.effects, site.pending()) == (18, 0)
    assert site.count("SELECT balance, name, version FROM public.accounts") == (263, "n12", 12)


# --- clients ---


@pytest.mark.long
@pytest.mark.parametrize("decode", [False, True], ids=["bytes", "decode_responses"])
@pytest.mark.parametrize(
    ("protocol", "parser"),
    [(2, _RESP2Parser), (2, _HiredisParser), (3, None)],  # parsers are chosen for RESP 2 only
    ids=["resp2-python", "resp2-hiredis", "resp3"],
)
def test_binary_values_do_not_affect_other_entries(
    site: StreamHarness, decode: bool, parser: Any, protocol: int
) -> None:
    if parser is _HiredisParser and not HIREDIS_AVAILABLE:
        pytest.skip("hiredis is not installed")
    binary = b"\xff\xfe\x00\x80"
    site.add(
        entry(),
        entry(data=binary),
        entry(data=binary, datacontenttype="application/octet-stream", type="opaque"),
        entry(),
    )
    options = {"decode_responses": decode, "protocol": protocol, "socket_timeout": 10}
    if parser is not None:
        options["parser_class"] = parser
    pool = redis.ConnectionPool.from_url(site.addresses["redis_url"], **options)
    client = redis.Redis(connection_pool=pool)
    seen: list[Any] = []
    consumer = wallet()
    consumer.on("opaque", order=Order.ANY)(lambda event, session: seen.append(event.payload))
    worker = site.worker(consumer, transport=routed(StreamTransport(client, site.addresses["key_prefix"])))
    assert drain(worker, 4) == {APPLIED: 3, DEAD: 1}
    assert seen == [binary]
    assert (site.effects, site.pending()) == (2, 0)
    assert site.count("SELECT fields FROM public.dead_letters")[-1] == binary
    pool.disconnect()


# --- lanes ---


@pytest.mark.long
def test_a_topic_over_several_lanes(site: StreamHarness) -> None:
    keys = [f"k{n}" for n in range(24)]
    lanes = {stream_of(TOPIC, key, 4) for key in keys}
    assert lanes == {f"{TOPIC}:{lane}" for lane in range(4)}
    ran: dict[str | None, list[int]] = {}
    topics: set[str] = set()
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("counted", order=Order.LATEST)
    def count(event: Envelope, session: Any) -> None:
        topics.add(event.topic)
        ran.setdefault(event.key, []).append(event.payload)

    site.record(*(event("counted", n, key=key, version=n) for n in range(2) for key in keys))
    site.relay(lanes={TOPIC: 4}).run_once()
    assert drain(site.worker(consumer, lanes={TOPIC: 4}), 48) == {APPLIED: 48}
    assert ran == {key: [0, 1] for key in keys}
    assert topics == {TOPIC}
    for lane in range(4):
        found = [fields[b"subject"].decode() for _, fields in site.redis.xrange(site.key(f"{TOPIC}:{lane}"))]
        assert found
        assert {stream_of(TOPIC, key, 4) for key in found} == {f"{TOPIC}:{lane}"}
        assert site.pending(stream=f"{TOPIC}:{lane}") == 0
    assert not site.redis.exists(site.key())


@pytest.mark.long
@pytest.mark.parametrize(("theirs", "ours"), [(4, 1), (1, 4), (4, 2), (2, 4)])
def test_lanes_that_differ_are_refused(site: StreamHarness, theirs: int, ours: int) -> None:
    site.record(*(event("credited", {"amount": "1.00"}, key=f"k{n}") for n in range(8)))
    site.relay(lanes={TOPIC: theirs}).run_once()
    with pytest.raises(SettingsError, match=rf"OUTBOX_LANES\D+{theirs}\D+{ours}"):
        site.worker(wallet(), lanes={TOPIC: ours}).run()
    assert site.effects == 0


@pytest.mark.long
def test_first_success_is_logged_once(site: StreamHarness, caplog: pytest.LogCaptureFixture) -> None:
    def messages(action: str) -> list[str]:
        return [record.getMessage() for record in records(caplog, action)]

    caplog.set_level(logging.INFO)
    relay = site.relay()
    first = site.worker(wallet())
    first.run_once()
    for _ in range(2):
        site.record(*five_credits())
        relay.run_once()
        drain(first, 5)
    site.record(*five_credits()[:3])
    relay.run_once()
    drain(site.worker(wallet(name="reports")), 13)
    assert len(messages("first_published")) == 1
    ledger, reports = messages("first_applied")
    assert "ledger" in ledger
    assert "reports" in reports


@pytest.mark.long
def test_replacement_registers_its_topic_if_redis_was_down_at_the_first_start(site: StreamHarness) -> None:
    state, unreachable = WorkerState.private(), {"redis_url": f"redis://127.0.0.1:{refusing_port()}"}
    first = Worker(wallet(), ConsumerSettings(**site.addresses | unreachable), state=state)
    with closing(first), pytest.raises(TransportError):
        first.run_once()
    state.clear()
    with closing(Worker(wallet(), ConsumerSettings(**site.addresses, block_seconds=0.01), state=state)) as replacement:
        replacement.run_once()
    assert site.count("SELECT count(*) FROM consumer_retention") == 1
