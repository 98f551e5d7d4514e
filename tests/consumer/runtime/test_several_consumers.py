"""Several consumers in one ``consumer run``."""

from __future__ import annotations

import re
import threading
from collections import Counter

import pytest

from consumer import Consumer
from consumer.operations import startup
from consumer.runtime.slots import allocate_slots, check_distinct, heartbeats, record_crash
from consumer.settings import ConsumerSettings
from consumer.worker.suspects import SuspectLock
from outbox.doctor import error
from outbox.errors import SettingsError
from outbox.transport import Delivery
from tests.support.consumer_harness import ConsumerHarness
from tests.support.probing import health, http_request
from tests.support.process_tree import send
from tests.support.process_tree import site as site
from tests.support.waiting import eventually

#: `poison` crashes the process whenever it runs, after waiting briefly for `bystander` to run too. `bystander` does not
#: finish while `poison` runs, so every overlap counts as a crash of both.
HANDLERS = """
import os, threading, time
from consumer import Consumer, Retry

retry = Retry(attempts=3, first_seconds=0.05)
wallet, audit = (Consumer(name, topics=["accounts"], retry=retry) for name in ("ledger", "audit"))
poison_runs, bystander_runs = threading.Event(), threading.Event()

@wallet.on("exit", raw=True)
def poison(event, connection):
    poison_runs.set()
    bystander_runs.wait(0.3)
    os._exit(137)

@audit.on("exit", raw=True)
def bystander(event, connection):
    bystander_runs.set()
    if poison_runs.wait(1.5):
        time.sleep(60)
    bystander_runs.clear()

for each in (wallet, audit):
    each.on("credited", raw=True)(lambda event, connection: None)

if __name__ == "__main__":  # one supervised process, so that the two handlers always share it
    from consumer.runtime.supervisor import Supervisor
    from consumer.settings import ConsumerSettings

    Supervisor(lambda _: ([wallet, audit], ConsumerSettings()), lambda *_: 0, lambda _: None).run()
"""
CONSUMERS = [Consumer("wallet", topics=["a"]), Consumer("mailer", topics=["b"])]


def outcomes(site: ConsumerHarness) -> Counter[tuple[str, str]]:
    return Counter(site.polling.rows("SELECT consumer, outcome::text FROM public.processed_messages"))


def test_same_name_twice_is_refused() -> None:
    check_distinct(CONSUMERS)
    with pytest.raises(SettingsError, match="'wallet'"):
        check_distinct([*CONSUMERS, Consumer("wallet", topics=["c"])])


def test_two_consumers_of_one_queue_are_refused() -> None:
    mailer = Consumer("mailer", queues=["default", "mail"])
    check_distinct([mailer, Consumer("billing", queues=["billing"])])
    check_distinct([mailer, Consumer("first", topics=["default"]), Consumer("second", topics=["default"])])
    with pytest.raises(SettingsError, match="'mailer' and 'billing'.*'default'"):
        check_distinct([mailer, Consumer("billing", queues=["billing", "default"])])


def test_loop_names_include_the_consumer_only_if_there_are_several() -> None:
    assert list(heartbeats(allocate_slots(["wallet"]) + allocate_slots(["wallet"]))) == ["worker-0", "worker-1"]
    assert list(heartbeats(allocate_slots(["wallet", "mailer"]))) == ["wallet/worker-0", "mailer/worker-0"]


def test_running_handler_of_one_consumer_explains_the_crash_for_the_others() -> None:
    wallet, mailer = slots = allocate_slots(["wallet", "mailer"])
    for slot in slots:
        slot.state.begin(slot.name)
    wallet.state.running([Delivery("a", "1-0", {}, 1)])
    record_crash(slots)
    assert [(crash.name, crash.deliveries) for crash in wallet.crashes] == [("wallet", {("a", "1-0")})]
    assert [(crash.name, crash.deliveries, crash.explained) for crash in mailer.crashes] == [("mailer", set(), True)]


def test_one_worker_holds_the_suspect_lock_at_a_time() -> None:
    shared = threading.Lock()
    first, second = SuspectLock(shared), SuspectLock(shared)
    assert first.acquire()
    second.release()
    assert not second.acquire()
    first.release()
    assert second.acquire()


def test_startup_findings_name_their_consumer_unless_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = error("redis-eviction", "evicts", "Disable eviction.")
    monkeypatch.setattr(
        startup, "examine", lambda consumer, *_, **__: [shared, error("acl", consumer.topics[0], "Grant.")]
    )
    settings = ConsumerSettings(database_url="postgresql://unused/db", redis_url="redis://unused")
    assert startup.examine_all(CONSUMERS, settings) == [
        shared,
        error("acl", "consumer wallet: a; consumer mailer: b", "Grant."),
    ]


@pytest.mark.long
def test_each_consumer_has_its_own_events_health_and_metrics(site: ConsumerHarness, port: int) -> None:
    send(site, *["credited"] * 5)
    site.hand_out(HANDLERS)
    process = site.run("consumer", "run", "shop:wallet", "shop:audit", CONSUMER_HTTP_PORT=str(port))
    eventually(lambda: outcomes(site) == {("ledger", "applied"): 5, ("audit", "applied"): 5})
    eventually(lambda: health(port, "/readyz")[0] == 200, ignoring=(OSError,))
    assert set(health(port)[1]) == {"ledger/worker-0", "audit/worker-0"}
    series = [f'deliveries_total{{consumer="{name}",outcome="applied"}} 5'.encode() for name in ("ledger", "audit")]
    eventually(lambda: all(each in http_request(port, "/metrics")[1] for each in series))
    process.terminate()
    assert process.wait(60) == 0
    assert site.output().count("action=consumer_stopped") == 2


@pytest.mark.long
def test_poison_message_does_not_dead_letter_the_event_of_another_consumer(site: ConsumerHarness) -> None:
    send(site, "exit")
    site.hand_out(HANDLERS)
    site.run("shop", CONSUMER_CLAIM_SECONDS="3600")
    eventually(lambda: sum(count for (_, outcome), count in outcomes(site).items() if outcome != "waiting") == 2, 120)
    assert outcomes(site) == {("ledger", "dead"): 1, ("audit", "applied"): 1}


@pytest.mark.long
def test_doctor_checks_the_consumers_of_one_command_together(site: ConsumerHarness) -> None:
    site.hand_out(HANDLERS)

    def connections(*targets: str) -> int:
        assert site.run("consumer", "doctor", *targets, "--all").wait(60) in (0, 1)
        return int(re.findall(r"the workers can open (\d+) connections", site.output())[-1])

    assert connections("shop:wallet", "shop:audit") == connections("shop:wallet") + connections("shop:audit")
    assert site.run("consumer", "doctor", "shop:wallet", "shop:wallet").wait(60) == 1
    assert "is listed 2 times" in site.output()
