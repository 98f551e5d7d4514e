"""The status of a database whose consumers read another team's streams, with or without an outbox of its own."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any
from unittest import mock

import pytest
import redis

from consumer import Consumer, Reject
from consumer.worker import Worker
from outbox import Event, Job
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.models import Status
from outbox.diagnostics.monitoring import overview
from outbox.diagnostics.rates import take_snapshot
from outbox.settings import RelaySettings
from outbox.transport import stream_of
from outbox.transport.redis import acl
from outbox.transport.redis.servers import Server
from outbox.transport.reports import REPORTS_KEY
from tests.outbox.diagnostics.stepping import step_until
from tests.support.teams import NewTeam, Team
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("connections", "monitoring"):
        monkeypatch.setattr(f"outbox.diagnostics.{module}.REDIS_TIMEOUT_SECONDS", 30)


@pytest.fixture
def team(migrated_databases: Callable[..., str], redis_url: str, prefix: str) -> Iterator[NewTeam]:
    with ExitStack() as stack:
        yield lambda *branches, redis_url=redis_url: Team(migrated_databases(*branches), redis_url, prefix, stack)


@pytest.fixture
def shop(team: NewTeam) -> Team:
    return team("outbox")


@pytest.fixture
def store(team: NewTeam, request: pytest.FixtureRequest) -> Team:
    if request.param == "no outbox":
        return team("consumer")
    store = team("outbox", "consumer")
    if request.param != "unused outbox":
        store.publish(
            Event(topic="invoices", type="issued", payload={}), name="store" if "named" in request.param else None
        )
        archive = team("consumer")
        catch_up(archive, archive.start(consumer("archive", ["invoices"])))
    return store


def consumer(name: str = "store", topics: tuple[str, ...] | list[str] = ("orders",)) -> Consumer:
    app = Consumer(name, topics=topics)
    app.ignore("placed", "issued")

    @app.on("invalid")
    def reject(event: Any, session: Any) -> None:
        raise Reject("unknown currency")

    @app.on("failing")
    def fail(event: Any, session: Any) -> None:
        raise TimeoutError

    return app


def orders(count: int = 1, type: str = "placed", **fields: Any) -> list[Event]:
    return [Event(topic="orders", type=type, payload={}, **fields) for _ in range(count)]


def backlogs(status: Status) -> dict[tuple[str, str], int]:
    foreign = [each for each in status.streams if each.is_foreign]
    return {(each.stream, group.name): group.unacknowledged for each in foreign for group in each.groups}


def catch_up(team: Team, worker: Worker) -> None:
    step_until(lambda: not any(backlogs(team.status()).values()), worker)


@pytest.mark.parametrize("store", ["no outbox", "outbox"], indirect=True)
def test_check_is_quiet_until_the_worker_stops_with_a_backlog(team: NewTeam, shop: Team, store: Team) -> None:
    team("consumer").start(consumer("search")).close()
    worker = store.start(consumer())
    shop.publish(*orders(2))
    catch_up(store, worker)
    result = store.run("status", "--check")
    assert (result.exit_code, store.levels()) == (0, {})

    worker.close()
    shop.publish(*orders(3))
    assert backlogs(store.status()) == {("orders", "store"): 3}
    eventually(lambda: store.run("status", "--check", "--max-age", "1").exit_code == 1, poll_seconds=0.2)
    report = json.loads(store.run("status", "--json", "--max-age", "1").stdout)
    [problem] = [each for each in report["problems"] if each["consumer"] == "store"]
    assert (problem["code"], "with the producer's database" in problem["do"]) == ("consumer-absent", True)
    assert "search" not in json.dumps(report)


@pytest.mark.parametrize("store", ["unused outbox", "named outbox"], indirect=True)
def test_failures_are_reported(shop: Team, store: Team) -> None:
    worker = store.start(consumer())
    shop.publish(*orders(2, "invalid"), *orders(1, "failing"))
    catch_up(store, worker)

    [state] = [each for each in consumer_states(store.status()) if each.name == "store"]
    assert (state.dead, state.waiting, state.workers) == (2, 1, 1)
    assert store.levels(max_failing=1) == {"consumer-failing": "error", "dead-letters": "error"}


def test_lanes_of_named_and_unnamed_outboxes(team: NewTeam, shop: Team) -> None:
    store, eu = team("consumer"), team("outbox")
    key = next(key for key in map(str, range(99)) if stream_of("orders", key, 4) == "orders:3")
    store.start(consumer(), lanes={"orders": 4}).close()
    shop.publish(*orders(2, key=key), lanes={"orders": 4})  # lane 0, which would state the lane count, stays empty
    eu.publish(*orders(3, key=key), *orders(1), lanes={"orders": 4}, name="eu")

    assert backlogs(store.status()) == {
        ("orders:3", "store"): 2,
        ("orders:0:outbox=eu", "store"): 1,
        ("orders:3:outbox=eu", "store"): 3,
    }
    assert store.status().unknown_topics == []


def test_round_trips_do_not_depend_on_the_number_of_streams(team: NewTeam, shop: Team) -> None:
    topics = [f"topic-{number}" for number in range(6)]
    lanes = dict.fromkeys(topics, 2)
    shop.publish(*(Event(topic=topic, type="placed", payload={}) for topic in topics), lanes=lanes)
    counts = []
    for name, read in (("one", topics[:1]), ("all", topics)):
        store = team("consumer")
        store.start(consumer(name, read), lanes=lanes)
        assert len(store.status().streams) == len(read)  # also loads the scripts
        with mock.patch.object(Server, "run", autospec=True, side_effect=Server.run) as run:
            store.status()
        counts.append(run.call_count)
    assert counts[0] == counts[1] > 0


@pytest.mark.parametrize("server", ["valkey9", "redis7"])
def test_backlog_counts_pending_trimmed_and_deleted_entries(team: NewTeam, own_valkey: Any, server: str) -> None:
    redis_url = own_valkey(server).url
    shop, store = team("outbox", redis_url=redis_url), team("consumer", redis_url=redis_url)
    store.start(consumer()).close()
    shop.publish(*orders(8))
    key = store.servers["key_prefix"] + "{orders}"

    def counts() -> tuple[int, int, int | None]:
        [group] = store.status().streams[0].groups
        return group.unacknowledged, group.pending, group.undelivered

    with redis.Redis.from_url(redis_url) as client:
        ids = [entry for entry, _ in client.xrange(key)]
        client.xreadgroup("store", "worker", {key: ">"}, count=3)
        client.xack(key, "store", ids[0])
        assert counts() == (7, 2, 5)
        client.xtrim(key, minid=ids[1], approximate=False)
        assert counts() == (7, 2, 5)
        client.xdel(key, ids[5])
        assert counts() == (6, 2, None)


def test_topic_that_the_consumer_has_left(team: NewTeam, shop: Team) -> None:
    store = team("consumer")
    store.start(consumer(topics=["orders", "invoices"])).close()
    worker = store.start(consumer(topics=["invoices"]))
    shop.publish(*orders(), Event(topic="invoices", type="issued", payload={}))
    step_until(lambda: backlogs(store.status())["invoices", "store"] == 0, worker)
    eventually(lambda: store.levels(max_age_seconds=0.001) == {"consumer-absent": "error"})

    result = shop.run("drop-group", "store", "--topic", "orders", "--yes")
    assert result.exit_code == 0, result.output
    assert store.levels(max_age_seconds=0.001) == {}


def test_gap_and_pause(team: NewTeam, shop: Team) -> None:
    store = team("consumer")
    shop.publish(*orders())
    worker = store.start(Consumer("store", topics=["orders"], start="earliest"))
    step_until(lambda: "consumer-gap" in store.levels(), worker)
    store.sql("INSERT INTO consumer_pauses (consumer) VALUES ('store')")
    assert store.levels()["operator-pause"] == "warning"


def test_queue_of_another_outbox(team: NewTeam, shop: Team) -> None:
    store, eu = team("consumer"), team("outbox")
    mailer = Consumer("mailer", queues=["mail"])
    mailer.job("send")(lambda job, session: None)
    worker = store.start(mailer)
    assert store.levels() == {}
    worker.close()
    shop.publish(Job(queue="mail", type="send", payload={}), Job(queue="print", type="send", payload={}))
    eu.publish(Job(queue="mail", type="send", payload={}), name="eu")

    status = store.status()
    assert {each.stream: each.counts["ready"] for each in status.queues or ()} == {
        "queue/mail": 1,
        "queue/mail:outbox=eu": 1,
    }
    eventually(lambda: store.levels(max_age_seconds=0.001) == {"consumer-absent": "error"})


def test_what_only_the_producer_knows_is_unknown(team: NewTeam, shop: Team) -> None:
    store = team("consumer")
    shop.publish(*orders())
    catch_up(store, store.start(consumer()))

    report = json.loads(store.run("status", "--json").stdout)
    assert [report[key] for key in ("has_outbox", "relays", "epoch", "batch")] == [False, None, None, None]
    assert report["streams"][0]["unpublished"] is None
    for command in ("status", "top"):
        text = store.run(command).stdout
        assert ("no outbox" in text, "relays ?" in text, "awaiting a relay" in text) == (True, False, False)
    assert json.loads(store.run("top", "--json").stdout)["recorded"] is None


def test_failures_of_a_consumer_without_a_report_are_unknown(team: NewTeam, redis_url: str, prefix: str) -> None:
    shop, store = team("outbox", "consumer"), team("consumer")
    workers = [shop.start(consumer("mailer")), store.start(consumer())]
    shop.publish(*orders(1, "invalid"))
    catch_up(store, workers[1])
    for worker in workers:
        worker.close()
    with redis.Redis.from_url(redis_url) as client:
        client.delete(prefix + REPORTS_KEY)

    assert re.findall(r"group (\w+):.*\? dead letters", shop.run("status").stdout) == ["store"]
    screen = shop.run("top", COLUMNS="200").stdout  # a narrow screen omits columns, depending on the backlog's age
    rows = [line.split() for line in screen.splitlines() if line.startswith("orders ")]
    assert {row[1]: row[-4:-2] for row in rows} == {"mailer": ["0", "0"], "store": ["?", "?"]}
    [stream] = json.loads(shop.run("status", "--json").stdout)["streams"]
    assert [group["dead"] for group in stream["groups"]] == [0, None]


def test_rates(team: NewTeam, shop: Team) -> None:
    store = team("consumer")
    shop.publish(*orders())
    worker = store.start(consumer())
    catch_up(store, worker)
    before = take_snapshot(RelaySettings(**store.servers))
    shop.publish(*orders(4))
    catch_up(store, worker)
    shop.publish(*orders(2))

    after = take_snapshot(RelaySettings(**store.servers), before=before)
    assert after.rates
    seconds = after.at - before.at
    assert after.rates.published * seconds == pytest.approx(6)
    assert after.rates.applied["orders", "store"] * seconds == pytest.approx(4)


def test_redis_emptied_and_unavailable(team: NewTeam, own_valkey: Any) -> None:
    server = own_valkey()
    shop, store = team("outbox", redis_url=server.url), team("consumer", redis_url=server.url)
    worker = store.start(consumer())
    shop.publish(*orders(1, "invalid"))
    catch_up(store, worker)
    worker.close()
    shop.publish(*orders(2))
    shop.sql("UPDATE outbox_batch SET sealed_at = sealed_at - interval '1 hour'")
    with redis.Redis.from_url(server.url) as client:
        client.flushall()
    assert store.levels() == {"dead-letters": "error", "redis-data-lost": "error"}
    assert [each.backlog for each in consumer_states(store.status())] == [None]

    eventually(lambda: shop.publish() or backlogs(store.status()))
    assert consumer_states(store.status())[0].lag_seconds > 3000, "republished events keep their age"
    assert store.levels().items() >= {"consumer-absent": "error", "group-missing": "warning"}.items()

    server.stop()
    assert store.levels() == {"redis-unavailable": "error", "dead-letters": "error"}


def test_lost_stream_of_a_named_outbox_is_reported_unless_it_is_retired(team: NewTeam, own_valkey: Any) -> None:
    server = own_valkey()
    eu, store = team("outbox", redis_url=server.url), team("consumer", redis_url=server.url)
    eu.publish(*orders(), name="eu")
    catch_up(store, store.start(Consumer("store", topics=["orders"], start="earliest")))
    assert "redis-data-lost" not in store.levels()

    with redis.Redis.from_url(server.url) as client:
        client.flushall()
    assert [each.stream for each in store.status().streams if each.error] == ["orders:outbox=eu"]
    store.sql("UPDATE consumer_outboxes SET retired = true WHERE outbox = 'eu'")
    assert "redis-data-lost" not in store.levels()


def test_monitoring_user(team: NewTeam, own_valkey: Any, prefix: str) -> None:
    server = own_valkey()
    shop, store = team("outbox", redis_url=server.url), team("consumer", redis_url=server.url)
    billing = team("outbox", "consumer", redis_url=server.url)
    store.start(consumer()).close()
    billing.start(consumer("billing"))
    shop.publish(*orders(2))
    with redis.Redis.from_url(server.url) as client:
        for name, topic in (("store", "orders"), ("billing", "invoices")):
            client.execute_command(*acl.users([topic], prefix, name)[-1].split(), ">secret")

    def as_user(name: str) -> str:
        return server.url.replace("//", f"//{name}_monitor:secret@")

    assert backlogs(store.status(redis_url=as_user("store"))) == {("orders", "store"): 2}
    for site, exit_code in ((store, 1), (billing, 0)):
        result = site.run("status", "--check", REDIS_URL=as_user("billing"))
        assert (result.exit_code, "stream-unusable" in result.stdout) == (exit_code, True)


def test_relay_metrics_omit_foreign_streams(team: NewTeam, shop: Team) -> None:
    billing = team("outbox", "consumer")
    billing.start(consumer("billing"))
    shop.publish(*orders())
    assert overview(RelaySettings(**billing.servers)).status.streams == []


def test_other_databases_are_still_refused(team: NewTeam) -> None:
    outdated_outbox, outdated_consumer = team("outbox", "consumer"), team("consumer")
    outdated_outbox.sql("UPDATE outbox_schema_version SET version_num = 'outbox_0001'")
    outdated_consumer.sql("UPDATE consumer_schema_version SET version_num = 'consumer_0001'")
    for result, remedy in (
        (team().run("status"), "outbox migrate"),
        (outdated_outbox.run("status"), "outbox migrate"),
        (outdated_consumer.run("status"), "consumer migrate"),
        (team("consumer").run("status", "--schema", "misspelt"), "outbox migrate"),
    ):
        assert result.exit_code != 0
        assert remedy in f"{result.output}{result.exception}"
