"""Consumers, their servers and the network between them are cut, killed and emptied for real."""

from __future__ import annotations

import random
import signal
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from consumer import Consumer
from consumer.runtime.shutdown import EXIT_CODE
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.embedded import PostgresServer, ValkeyServer, redis_servers
from outbox.transport import StreamTransport
from tests.support.consumer_harness import HANDLERS, KEY, TOPIC, ConsumerHarness, QueueHarness, both, credit
from tests.support.consumer_harness import site as site
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

# --- the proxy proves itself ---


@pytest.fixture
def echo() -> Iterator[int]:
    """The port of a server that answers ``>`` and what it got, and remembers it."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve(connection: socket.socket) -> None:
            with connection, suppress(OSError):
                while data := connection.recv(1000):
                    heard.append(data)
                    connection.sendall(b">" + data)

        def accept() -> None:
            with suppress(OSError):
                while True:
                    threading.Thread(target=serve, args=(server.accept()[0],), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        heard.clear()
        yield server.getsockname()[1]
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)


heard: list[bytes] = []


def dial(proxy: Proxy, timeout_seconds: float = 5) -> socket.socket:
    return socket.create_connection(("127.0.0.1", proxy.port), timeout_seconds)


def test_the_proxy_forwards_and_cuts(echo: int) -> None:
    with Proxy(echo) as proxy, dial(proxy) as client:
        client.sendall(b"a")
        assert client.recv(10) == b">a"
        proxy.cut()
        assert client.recv(10) == b""
        with dial(proxy) as another:
            another.sendall(b"b")
            assert another.recv(10) == b">b"


def test_the_proxy_goes_deaf_or_drops_replies_only(echo: int) -> None:
    with Proxy(echo) as proxy, dial(proxy, 0.3) as client:
        proxy.drop_replies = True
        client.sendall(b"a")
        with pytest.raises(TimeoutError):
            client.recv(10)
        assert heard == [b"a"]
        proxy.drop_replies, proxy.deaf = False, True
        client.sendall(b"b")
        with pytest.raises(TimeoutError):
            client.recv(10)
        assert heard == [b"a"]


@pytest.mark.parametrize("way", ["delay_seconds", "delay_requests_seconds"])
def test_the_proxy_delays(echo: int, way: str) -> None:
    with Proxy(echo) as proxy, dial(proxy, 0.05) as client:
        setattr(proxy, way, 0.2)
        client.sendall(b"a")
        with pytest.raises(TimeoutError):
            client.recv(10)
        client.settimeout(5)
        assert client.recv(10) == b">a"


def test_the_proxy_cuts_before_or_after_a_pattern(echo: int) -> None:
    with Proxy(echo) as proxy:
        proxy.cut_at(b"COMMIT", lambda number: {1: "before", 2: "after"}.get(number))  # type: ignore[return-value]
        got = []
        for _ in range(3):
            with dial(proxy) as client:
                client.sendall(b"x")
                got.append(client.recv(10))
                client.sendall(b"a COMMIT b")
                with suppress(ConnectionError):
                    got.append(client.recv(20))
        assert got == [b">x", b"", b">x", b"", b">x", b">a COMMIT b"]
        assert heard.count(b"a COMMIT b") == 2
        assert proxy.cuts == 2


# --- COMMIT without an answer ---


def cut_ten_of_twenty(number: int) -> Any:
    """Commits 2, 6, 10, … are cut before they arrive, 4, 8, 12, … before their answer does; five each."""
    if number > 20 or number % 2:
        return None
    return "before" if number % 4 == 2 else "after"


def test_o_18_commit_reply_is_lost(site: ConsumerHarness) -> None:
    """One event a transaction, so that each cut meets an event; what is acknowledged is in the ledger before."""
    site.add(20)
    early: list[int] = []
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("credited", raw=True)
    def apply(event: Any, connection: Any) -> None:
        connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
        connection.execute("UPDATE public.accounts SET balance = balance + 1 WHERE id = 'A'")

    with Proxy(port_of(site.database_url)) as proxy, site.redis.monitor() as monitor, site.connect() as outside:
        settings = ConsumerSettings(
            database_url=through(proxy, site.database_url), redis_url=site.redis_url, batch_size=1, claim_seconds=0.5,
            check_seconds=0.2, block_seconds=0.2, backoff_max_seconds=0.05,
        )  # fmt: skip
        worker = Worker(consumer, settings)
        worker._maintenance.run_due()  # its partitions commit too
        proxy.cut_at(b"COMMIT", cut_ten_of_twenty)
        ack = worker._transport.ack

        def watched(group: str, deliveries: Any) -> None:
            ids = [delivery.fields[b"id"].decode() for delivery in deliveries]
            query = "SELECT count(*) FROM public.processed_messages WHERE event_id = ANY (%s::uuid[])"
            row = outside.execute(query, (ids,)).fetchone()
            assert row is not None
            early.append(len(ids) - row[0])
            ack(group, deliveries)

        worker._transport.ack = watched  # type: ignore[method-assign]
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()
        site.settled(20)
        worker.stop()
        thread.join(5)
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


def test_o_18_the_producers_retry(site: ConsumerHarness) -> None:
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

            with suppress(psycopg.errors.UniqueViolation):  # the first try was committed after all
                eventually(pay, ignoring=(psycopg.OperationalError,))
        assert proxy.cuts == 10
    with site.connect() as connection:
        row = connection.execute("SELECT count(*), count(DISTINCT event_id) FROM public.outbox").fetchone()
    assert row == (20, 20)


# --- PostgreSQL away, consumers killed ---


def test_o_20_nothing_is_acknowledged_while_postgresql_is_down(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """Down until the consumer has given up and tried again many times, not for a time."""
    from outbox.postgres import schema

    postgres = own_postgres()
    schema.upgrade(postgres.url, "consumer")
    with ExitStack() as stack:
        site = ConsumerHarness(postgres.url, own_valkey().url, tmp_path, stack)
        process = site.run("consumer", "run", "shop:wallet", "--log-level", "debug")  # every try is a line there
        site.add(1)
        site.settled(1)
        postgres.kill()
        site.add(10)
        eventually(lambda: "try 10:" in site.output(), 30)
        assert site.pending() + site.unread() == 10
        postgres.start()
        site.settled(11)
        assert process.poll() is None
        assert "Traceback" not in site.output()


@pytest.mark.long
def test_o_20_consumers_killed_at_random(site: ConsumerHarness) -> None:
    """Ten kills instead of fifty, each somewhere in the middle of a batch or just after one."""
    site.add(500)
    chance = random.Random(20)
    for _ in range(10):
        before = len(site.starts.read_bytes())
        process = site.consumer(CONSUMER_BATCH_SIZE="20", CONSUMER_CLAIM_SECONDS="0.2", PACE="0.002")
        # Killed after so many handlers have started, wherever it is then; some twenty fit into a batch.
        wanted = before + 37 * chance.randint(1, 30)
        eventually(lambda: len(site.starts.read_bytes()) >= wanted or site.state()[1] == 500)  # noqa: B023
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert site.state()[1] < 500  # every kill met work
    site.consumer(CONSUMER_CLAIM_SECONDS="0.2")
    site.settled(500)


@pytest.mark.long
@both
def test_o_13_eight_consumers_take_over_a_dead_ones_deliveries(site: ConsumerHarness) -> None:
    site.leave(100)
    barrier = site.folder / "barrier"
    barrier.mkdir()
    for _ in range(8):
        site.consumer(CONSUMER_BATCH_SIZE="10", CONSUMER_CLAIM_SECONDS="30", BARRIER=str(barrier))
    site.settled(100, 40)
    starts = Counter(site.starts.read_text().split())
    assert (len(starts), set(starts.values())) == (100, {1})


# --- processes that freeze or die ---


@pytest.mark.parametrize(
    ("site", "hung"),
    [("stream", False), ("stream", True), pytest.param("queue", False, marks=pytest.mark.long)],
    indirect=["site"],
    ids=["stopped", "a handler hangs", "stopped with a job"],
)
def test_o_14_a_frozen_consumer_stops_no_other(site: ConsumerHarness, hung: bool) -> None:
    """Frozen within its transaction. When it goes on it takes nothing back, and what it has done counts. Its
    acknowledgement of a job that another one has by then is refused."""
    gate, held = site.folder / "gate", site.at_first(5)
    site.add(5)
    frozen = site.consumer(GATE=str(gate), CONSUMER_PROCESS_NAME="frozen")
    eventually(lambda: site.starts.read_text())
    if not hung:
        frozen.send_signal(signal.SIGSTOP)
    processes = [site.consumer(), site.consumer()]
    blocked = held if hung else 1  # a stopped process loses its claims, and locks only the event that it is handling
    for number in range(1, 5):
        site.add(10)
        eventually(lambda expected=number * 10 + 5 - blocked: site.state()[1] == expected)  # type: ignore[misc]
    eventually(lambda: site.pending() == blocked)
    if not hung:
        eventually(lambda: b"frozen" not in site.owners())
        frozen.send_signal(signal.SIGCONT)
        eventually(lambda: "lost claim: " in site.output())
    if isinstance(site, QueueHarness):  # whoever has it now does not find it done before that one says so
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        eventually(lambda: all(stopped(process.pid) for process in processes))
        gate.touch()
        eventually(lambda: "lost claim: 1 jobs of queue/accounts were done here, but not acknowledged" in site.output())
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
from consumer.ledger import Ledger

claim_one = Ledger.claim_one

def frozen(*arguments):
    if os.environ.get("FREEZES"):
        del os.environ["FREEZES"]
        os.kill(os.getpid(), signal.SIGSTOP)
    return claim_one(*arguments)

Ledger.claim_one = frozen
"""


@pytest.mark.parametrize("site", ["stream", pytest.param("queue", marks=pytest.mark.long)], indirect=True)
@pytest.mark.parametrize("where", ["before it inserts", "in a transaction that is ended"])
def test_o_14_a_frozen_consumer_that_comes_too_late_does_nothing(site: ConsumerHarness, where: str) -> None:
    """Another one has taken over what it had, and is done with it before it goes on."""
    early = where == "before it inserts"
    site.hand_out(HANDLERS + FREEZES)
    gate, held = site.folder / "gate", site.at_first(5)
    site.add(5)
    with site.connect() as connection:
        if not early:  # as servers are set that end what blocks others
            name = connection.info.dbname
            connection.execute(f"ALTER DATABASE \"{name}\" SET idle_in_transaction_session_timeout = '500ms'")
        late = site.consumer(CONSUMER_PROCESS_NAME="late", **({"FREEZES": "1"} if early else {"GATE": str(gate)}))
        if not early:
            eventually(lambda: site.starts.read_text())
            late.send_signal(signal.SIGSTOP)
        eventually(lambda: stopped(late.pid) and site.owners() == {b"late": held})
        assert bool(site.starts.read_text()) is not early
        other = site.consumer()
        site.settled(5)
        other.terminate()
        assert other.wait(20) == 0
        gate.touch()
        late.send_signal(signal.SIGCONT)
        site.add(1)
        site.settled(6)  # by the late one, after what it had
        assert site.waiting() == 0
    assert len(site.starts.read_text().split()) == 6 + (not early), "nothing that another one has done is started"
    if isinstance(site, QueueHarness):
        assert site.statuses() == {"completed": 6}


def stopped(pid: int) -> bool:
    """Whether a process is stopped."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def test_an_event_that_kills_its_consumers_stops_no_other(site: ConsumerHarness) -> None:
    site.add(20)
    ids = [entry[b"id"].decode() for _, entry in site.redis.xrange(KEY)]
    deadly = ids[7]
    rounds = 0

    def others_are_done() -> bool:
        nonlocal rounds
        rounds += 1
        if rounds == 3:
            site.add(10)  # these have not died with it
        site.consumer(DEADLY=deadly).wait(20)
        return site.state()[1] == 29 and site.pending() == 1

    eventually(others_are_done, 60)
    assert rounds <= 7
    assert site.starts.read_text().split().count(deadly) <= rounds
    site.consumer()  # a mended one
    site.settled(30)


def test_o_25_names_are_removed_while_one_of_them_comes_back(site: ConsumerHarness) -> None:
    """c1 is killed with ten deliveries. Names are removed repeatedly while another worker and a new c1 run."""
    site.add(10)
    first = site.consumer(CONSUMER_PROCESS_NAME="c1", GATE=str(site.folder / "gate"))
    eventually(lambda: site.pending() == 10, 20)
    first.kill()
    removed: list[str] = []
    there = StreamTransport.from_url(site.redis_url)
    for name in ("c2", "c1"):
        site.consumer(CONSUMER_PROCESS_NAME=name)

    def applied(number: int) -> bool:
        removed.extend(there.forget_consumers("ledger", TOPIC, 0))
        return site.state()[0] >= number

    eventually(lambda: applied(10), 30)
    site.add(10)
    eventually(lambda: applied(20), 30)
    eventually(lambda: applied(20) and "c1" in removed, message="when nothing was pending for it")
    there.close()
    site.settled(20)
    assert len(site.redis.xinfo_consumers(KEY, "ledger")) <= 3


# --- Redis loses everything ---


@pytest.mark.parametrize("name", sorted(redis_servers()))
def test_o_23_flushed_deleted_destroyed(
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
            site.settled(5 + 5 * number, 5)

        # The stream is deleted while the consumer is blocked, and there again with new entries before it wakes up.
        relay, consumer = processes
        consumer.send_signal(signal.SIGSTOP)
        site.redis.delete(KEY)
        ids = site.record(5)
        eventually(lambda: ids <= {entry[b"id"].decode() for _, entry in site.redis.xrange(KEY)})
        assert relay.poll() is None
        consumer.send_signal(signal.SIGCONT)
        site.settled(10 + 5 * len(faults), 5)
        assert [process.poll() for process in processes] == [None, None]
        assert "Traceback" not in site.output()


# --- SIGTERM ---


@pytest.mark.long
@pytest.mark.parametrize("busy", [False, True], ids=["idle", "with an acknowledgement to make"])
def test_sigterm_ends_a_consumer_whose_redis_hangs(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, busy: bool
) -> None:
    """Within CONSUMER_REDIS_TIMEOUT_SECONDS, CONSUMER_BLOCK_SECONDS and what a process takes to end.

    It waits for the answer at hand, and for no other one, which would take as long again. What it could not acknowledge is
    known to the ledger.
    """
    with ExitStack() as stack:
        server = own_valkey()
        site = ConsumerHarness(database_url, server.url, tmp_path, stack)
        gate = tmp_path / "gate"
        environment = {"GATE": str(gate)} if busy else {}
        process = site.consumer(CONSUMER_REDIS_TIMEOUT_SECONDS="4", CONSUMER_BLOCK_SECONDS="0.2", **environment)
        site.add(1)
        eventually(lambda: site.starts.read_text(), 20)
        if not busy:
            site.settled(1)
        server.pause()
        try:
            gate.touch()
            eventually(lambda: site.state() == (1, 1, 1, 1))
            started = time.monotonic()
            process.send_signal(signal.SIGTERM)
            assert process.wait(20) == 0
            assert time.monotonic() - started < 2 * (4 + 0.2)
        finally:
            server.resume()
        assert site.pending() in (0, int(busy))  # an acknowledgement under way may still arrive
        site.consumer()
        site.settled(1)


@pytest.mark.long
def test_sigterm_ends_a_consumer_whose_postgresql_hangs(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """Although nobody hears that the transaction is to be given up; others have its event at once."""
    from outbox.postgres import schema

    server = own_postgres()
    schema.upgrade(server.url, "consumer")
    with ExitStack() as stack:
        site = ConsumerHarness(server.url, own_valkey().url, tmp_path, stack)
        gate = tmp_path / "gate"
        process = site.consumer(GATE=str(gate), CONSUMER_DRAIN_SECONDS="0.3", CONSUMER_CLAIM_SECONDS="60")
        site.add(1)
        eventually(lambda: site.starts.read_text())
        server.pause()
        try:
            process.send_signal(signal.SIGTERM)
            assert process.wait(20) == EXIT_CODE
        finally:
            server.resume()
        assert site.delivered() == [0]
        gate.touch()
        site.consumer(CONSUMER_CLAIM_SECONDS="60")
        site.settled(1)
