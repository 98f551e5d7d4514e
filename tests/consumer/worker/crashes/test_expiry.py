"""Takeover from a killed worker. Claims last for an hour here, so no test can pass by waiting for them."""

from __future__ import annotations

import os
import signal
import uuid
from contextlib import closing, suppress

import pytest

from consumer.ledger import Ledger
from outbox import Job
from outbox.doctor.redis_checks import check_presence
from outbox.transport import Router
from outbox.transport.redis import acl
from tests.support.consumer_harness import HANDLERS, KEY, ConsumerHarness, both, fields, job, start_counts
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

PRESENCE = "{@consumers}:presence:ledger"
ORDERED = HANDLERS.replace("import Consumer", "import Consumer, Order").replace("raw=True", "raw=True, order=Order.KEY")


def start(site: ConsumerHarness, **environment: str):
    """Start a worker, and wait until it has announced itself."""
    before = set(site.redis.hkeys(PRESENCE))
    process = site.consumer(CONSUMER_CLAIM_SECONDS="3600", **environment)
    eventually(lambda: set(site.redis.hkeys(PRESENCE)) - before)
    site.redis.publish(PRESENCE, "")  # a test may kill the worker before it has notified the others
    return process


def start_blocked(site: ConsumerHarness, **environment: str):
    """Start a worker whose handlers never return."""
    return start(site, GATE=str(site.folder / "gate"), **environment)


@pytest.mark.core
@both
def test_replacement_with_the_same_name_takes_the_claims(site):
    victim = start_blocked(site, CONSUMER_PROCESS_NAME="pod-0")
    site.add(3)
    eventually(lambda: start_counts(site))
    victim.kill()
    replacement = start(site, CONSUMER_PROCESS_NAME="pod-0")
    site.settled(3)
    replacement.terminate()
    assert replacement.wait(60) == 0
    assert not site.redis.exists(PRESENCE)


def test_frozen_worker_keeps_its_claims(site):
    """A stopped process runs no code, like one whose handler holds the GIL."""
    frozen = start_blocked(site, CONSUMER_PROCESS_NAME="frozen")
    site.add(1)
    eventually(lambda: start_counts(site))
    frozen.send_signal(signal.SIGSTOP)
    start(site)
    start(site).kill()
    eventually(lambda: site.redis.hlen(PRESENCE) < 3)  # the later death was detected
    assert site.redis.hlen(PRESENCE) == 2
    assert site.owners() == {b"frozen": 1}
    frozen.kill()
    site.settled(1)


def test_standby_takes_the_lane_although_a_forked_child_survives(site):
    child = site.folder / "child"
    fork = f"""
    if os.environ.get("GATE"):
        if not (pid := os.fork()):
            os.close(connection.fileno())
            time.sleep(600)
        Path({str(child)!r}).write_text(str(pid))
    if pace :="""
    site.hand_out(ORDERED.replace("\n    if pace :=", fork))
    victim = start_blocked(site)
    [token] = site.redis.hkeys(PRESENCE)
    own_channel = f"{PRESENCE}:{token.decode()}"  # a worker's startup checks also subscribe to the common one
    site.add(3)
    pid = int(eventually(lambda: child.exists() and child.read_text()))
    try:
        start(site)
        assert [count for _, count in site.redis.pubsub_numsub(own_channel)] == [1], "the parent is still subscribed"
        os.kill(victim.pid, signal.SIGKILL)
        victim.may_end = True
        site.settled(3)
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def test_leased_retry_is_taken_once_its_row_is_unlocked(site):
    failing = "\n    if event.attempt == 1:\n        raise ValueError\n    with open("
    site.hand_out(HANDLERS.replace("\n    with open(", failing))
    site.tracebacks = 1
    victim = start_blocked(site)
    site.add(1)
    eventually(lambda: start_counts(site))
    [(token,)] = site.polling.rows("SELECT lease FROM public.message_failures")
    with site.connect() as connection:
        assert Ledger("ledger").retries.expire(connection, token, []), "the handler's transaction locks the row"
        assert not Ledger("ledger").retries.expire(connection, uuid.uuid4(), [])
    victim.kill()
    start(site)
    site.settled(1)


@pytest.mark.parametrize("site", ["queue"], indirect=True)
def test_job_without_a_transaction_keeps_its_claim_and_its_lease(site):
    direct = """
@wallet.job("mailed", transaction=False)
def mail(event):
    if event.attempt < event.payload:
        raise ValueError
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id}\\n")
    time.sleep(600)
"""
    site.hand_out(HANDLERS + direct)
    site.tracebacks = 1
    victim = start_blocked(site, CONSUMER_CONCURRENCY="4", CONSUMER_PROCESS_NAME="victim")
    site.lists.enqueue([job(), *(Job(queue="accounts", type="mailed", payload=attempt) for attempt in (1, 2))])
    eventually(lambda: len(start_counts(site)) == 3)
    victim.kill()
    site.hand_out(HANDLERS)  # only the dead worker knows that the type had no transaction
    start(site)
    eventually(lambda: site.state()[0] == 1 and site.redis.hlen(PRESENCE) == 1 and site.pending() <= 1)
    assert [owner[:6] for owner in site.owners()] == [b"victim"]
    leases = "SELECT type FROM public.message_failures WHERE next_attempt_at > now() + interval '30 minutes'"
    assert site.polling.rows(leases + " AND reason = 'failed' AND lease IS NOT NULL") == [("mailed",)]


def test_event_that_kills_every_worker_is_isolated(site):
    entries = [fields(n) for n in range(3)]
    environment = {"DEADLY": entries[1][b"id"].decode(), "CONSUMER_MAX_DELIVERIES": "3"}
    worker = start(site, **environment)
    with site.redis.pipeline() as pipeline:
        for entry in entries:
            pipeline.xadd(KEY, entry)
        pipeline.execute()
    for _ in range(3):
        assert worker.wait(60) == -signal.SIGKILL
        worker = start(site, **environment)
    eventually(lambda: site.pending() == 0)
    assert site.polling.rows("SELECT event_id::text, reason FROM public.dead_letters") == [
        (environment["DEADLY"], "process_died")
    ]
    assert site.state() == (2, 2, 3, 2)


@pytest.mark.parametrize("startup_checks", [True])
def test_worker_with_an_earlier_acl_works_unannounced_and_the_doctor_warns(site):
    [command] = [each.split() for each in acl.users() if "outbox_consumer" in each]
    url = site.redis_url.replace("://", "://outbox_consumer:pw@")

    def levels() -> list[str]:
        with closing(Router.from_url(url)) as router:
            return [finding.level for finding in check_presence(router, "ledger")]

    site.redis.execute_command(*command, ">pw")
    assert levels() == ["ok"]
    worker = start(site, REDIS_URL=url)
    worker.terminate()
    assert worker.wait(60) == 0
    optional = {"client|setinfo", "config|get", "scan"}  # of redis-py and the startup checks
    assert {entry["object"] for entry in site.redis.acl_log()} <= optional

    earlier = [rule for rule in command if not any(new in rule for new in ("presence", "hvals", "numsub"))]
    site.redis.execute_command(*earlier)
    assert levels() == ["warning"]
    site.hand_out(HANDLERS + "from consumer.worker.crashes import peers\npeers._REFUSED_SECONDS = 0.5\n")
    site.consumer(REDIS_URL=url)
    site.add(1)
    site.settled(1)
    eventually(lambda: "will wait for CONSUMER_CLAIM_SECONDS" in site.output())
    assert not site.redis.exists(PRESENCE)

    site.redis.execute_command(*command)  # takes effect without a restart
    eventually(lambda: site.redis.exists(PRESENCE))
