"""Running workers keep their claims, and deliveries of crashed workers are reclaimed."""

from __future__ import annotations

import json
import random
import re
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial

import psycopg
import pytest

from outbox import record
from outbox.cli import app
from tests.support import cached_cli
from tests.support.clocks import skewed_clock
from tests.support.consumer_harness import (
    KEY,
    ConsumerHarness,
    Process,
    QueueHarness,
    both,
    hold_several_jobs,
    job,
    start_counts,
)
from tests.support.probing import health, reserved_port
from tests.support.process_tree import send
from tests.support.waiting import eventually, fault_seconds


def redis_time(site: ConsumerHarness) -> float:
    """Return the Redis clock, by which claims expire."""
    seconds, micros = site.redis.time()
    return float(seconds + micros / 1e6)


SLOW_HANDLERS = """
import os, time
from pathlib import Path
from consumer import Consumer

wallet = Consumer("ledger", topics=["accounts"])

@wallet.on("credited")
def work(event, session):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id}\\n")
    while not Path("gate").exists():
        if os.environ["KIND"] == "CPU-bound":
            for _ in range(2_000_000):
                pass
        else:
            time.sleep(0.05)

@wallet.on("awaited")
async def block_the_event_loop(event, session):
    work(event, session)
"""


def claimed_until(site: ConsumerHarness, claim_seconds: float) -> float:
    """Return the time on the Redis clock at which the only claim expires."""
    if isinstance(site, QueueHarness):
        ((_, expiry),) = site.redis.zrange(f"{site.base}:claims", 0, -1, withscores=True)
        return float(expiry / 1000)
    now = redis_time(site)
    (entry,) = site.redis.xpending_range(KEY, "ledger", "-", "+", 1)
    return float(now - entry["time_since_delivered"] / 1000 + claim_seconds)


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "kind"),
    [("stream", "sleeping"), ("stream", "CPU-bound"), ("stream", "blocked event loop"), ("queue", "sleeping")],
    indirect=["site"],
)
def test_slow_handler_keeps_its_claim(site: ConsumerHarness, kind: str) -> None:
    """No other worker runs, because it would rightly take over the claim whenever this one is denied the CPU."""
    claim_seconds = 0.3
    site.hand_out(SLOW_HANDLERS)
    send(site, "awaited" if kind == "blocked event loop" else "credited")
    site.consumer(KIND=kind, CONSUMER_CLAIM_SECONDS=str(claim_seconds))
    eventually(lambda: start_counts(site))
    until = claimed_until(site, claim_seconds) + fault_seconds(2 * claim_seconds, 10)
    eventually(lambda: claimed_until(site, claim_seconds) > until)
    assert site.delivered() == [1]
    (site.folder / "gate").touch()
    eventually(lambda: site.pending() == 0)
    assert (site.state()[2], start_counts(site).total()) == (1, 1)


@pytest.mark.long
@both
def test_new_workers_do_not_reclaim_running_deliveries(site: ConsumerHarness) -> None:
    """Starting or restarting a worker reclaims nothing, and reclaiming does not depend on a worker starting."""
    gate = site.folder / "gate"
    first = site.consumer(CONSUMER_PROCESS_NAME="first", CONSUMER_CLAIM_SECONDS="60", GATE=str(gate))
    if isinstance(site, QueueHarness):
        hold_several_jobs(site, "first", gate, 3)
    else:
        site.add(3)
        eventually(lambda: site.starts.read_text())
    applied = site.state()[0]
    # A job's claim stores its expiry. A stream entry expires by the setting of the worker that reclaims it.
    claim_seconds = "0.5" if isinstance(site, QueueHarness) else "60"

    def start_other(number: int) -> Process:
        """Start a worker and wait until it applies a new delivery, which follows its first attempt to reclaim."""
        other = site.consumer(CONSUMER_PROCESS_NAME="other", CONSUMER_CLAIM_SECONDS=claim_seconds)
        site.add(1)
        eventually(lambda: site.state()[0] == applied + number and site.owners() == {b"first": 3})
        return other

    other = start_other(1)
    other.terminate()
    assert other.wait(60) == 0
    start_other(2)
    first.kill()
    first.wait()
    site.expire_claims()
    site.settled(applied + 5)
    assert Counter(start_counts(site).values()) == {1: applied + 4, 2: 1}


@pytest.mark.long
def test_pending_deliveries_of_a_reused_name_are_reclaimed(site: ConsumerHarness) -> None:
    """Unless their owner is known to be dead, the claims must expire: a running process may have the same name."""
    settings = {"CONSUMER_PROCESS_NAME": "fixed", "CONSUMER_CLAIM_SECONDS": "3600"}
    site.add(2)
    first = site.consumer(GATE=str(site.folder / "gate"), **settings)
    eventually(lambda: site.starts.read_text())
    first.kill()
    first.wait()
    site.redis.delete("{@consumers}:presence:ledger")  # nothing shows that it has died
    site.consumer(**settings)
    site.add(1)
    eventually(lambda: site.state()[0] == 1 and site.pending() == 2)
    assert site.delivered() == [1, 1]
    site.expire_claims()
    site.settled(3)


@pytest.mark.long
def test_deliveries_abandoned_by_the_only_consumer_are_reported_and_processed(site: ConsumerHarness) -> None:
    """`outbox status` reports the deliveries until a consumer of that topic reclaims them."""
    site.run("outbox", "relay")
    (site.folder / "other.py").write_text(
        "from consumer import Consumer\nwallet = Consumer('mailer', topics=['letters'])\nwallet.on('sent')(print)\n"
    )
    site.run("consumer", "run", "other:wallet")
    idle_seconds = 1.0  # two claim periods
    process = site.consumer(GATE=str(site.folder / "gate"))
    site.record(1)
    eventually(lambda: start_counts(site))
    process.kill()
    eventually(lambda: site.redis.xpending_range(KEY, "ledger", "-", "+", 1, idle=round(idle_seconds * 1000)))
    urls = {"DATABASE_URL": site.database_url, "REDIS_URL": site.redis_url}
    status = cached_cli.invoke(app, ["status", "--json"], env=urls)
    (stream,) = json.loads(status.stdout)["streams"]
    (group,) = stream["groups"]
    assert (group["name"], group["pending"], group["unacknowledged"]) == ("ledger", 1, 1)
    assert group["oldest_pending_seconds"] >= idle_seconds
    site.consumer()
    site.settled(1)


@pytest.mark.long
def test_consumers_killed_while_reclaiming_lose_nothing(site: ConsumerHarness) -> None:
    settings = {"CONSUMER_CLAIM_SECONDS": "0.3", "CONSUMER_MAX_DELIVERIES": "1000"}
    rng, rounds = random.Random(35), round(fault_seconds(2, 10))
    number = 50 * rounds
    site.add(number)
    site.redis.xreadgroup("ledger", "dead", {KEY: ">"})
    limited = {"GATE": "closed", "UNGATED_CALLS": "8"}  # leaves work unfinished, however late the kills come
    for _ in range(rounds):
        wanted = start_counts(site).total() + rng.randint(1, 15)
        processes = [site.consumer(CONSUMER_BATCH_SIZE="10", PACE="0.05", **limited, **settings) for _ in range(3)]
        eventually(lambda: start_counts(site).total() >= wanted)  # noqa: B023
        for process in processes:
            time.sleep(rng.uniform(0, 0.05))
            process.kill()
            process.wait()
    assert site.state()[1] < number, "every kill must interrupt work"
    site.consumer(**settings)
    site.settled(number)
    others = [key for key in site.redis.scan_iter() if site.redis.type(key) != b"stream"]
    assert not [key for key in others if not re.search(rb":checkpoints:|:backfill|@consumers", key)], "no lock is left"


# --- clocks ---


@pytest.mark.extended
@both
def test_clock_skew_does_not_affect_claims_or_delayed_jobs(site: ConsumerHarness) -> None:
    """Relays and consumers run ten minutes ahead or behind, while a consumer with a correct clock is killed."""
    ahead, behind = skewed_clock("+10m"), skewed_clock("-10m")
    claim_seconds = 2.0  # four interpreters start concurrently, which can delay a renewal
    claim = {"CONSUMER_CLAIM_SECONDS": str(claim_seconds)}
    site.run("outbox", "relay", **ahead)
    site.run("outbox", "relay", **behind)
    held = site.at_first(5)
    victim = site.consumer(GATE=str(site.folder / "gate"), CONSUMER_PROCESS_NAME="victim", **claim)
    ids = site.record(5)
    eventually(lambda: site.owners() == {b"victim": held} and start_counts(site).total() == 1)
    begun = redis_time(site)
    for environment in (ahead, behind):  # SPIN, because time.sleep fails under faketime
        site.consumer(SPIN="0.01", CONSUMER_BATCH_SIZE="5", **claim, **environment)
    site.ready(3)
    ids |= site.record(30)
    eventually(lambda: site.state()[1] == 35 - held and site.pending() == held)
    eventually(lambda: redis_time(site) > begun + 1.5 * claim_seconds)
    assert site.owners() == {b"victim": held}, "a fast clock must not expire claims early"
    victim.kill()
    site.settled(35)
    assert start_counts(site).keys() == ids
    assert Counter(start_counts(site).values()) == {1: 34, 2: 1}, "only the interrupted handler runs twice"
    if isinstance(site, QueueHarness):
        assert_delayed_jobs_never_start_early(site)


def assert_delayed_jobs_never_start_early(site: QueueHarness) -> None:
    before = site.state()[0]
    due_times = [datetime.now(UTC) + timedelta(seconds=0.5 + number / 10) for number in range(6)]
    jobs = [job(run_at=run_at) for run_at in due_times]
    with psycopg.connect(site.database_url) as connection:
        record(connection, *jobs)
    site.settled(before + 6)
    with site.connect() as connection:
        # processed_at is the start of the transaction, which follows the claim.
        rows = connection.execute("SELECT event_id, processed_at FROM public.processed_messages").fetchall()
    assert all(dict(rows)[each.id] >= run_at for each, run_at in zip(jobs, due_times, strict=True))


FAILS_ONCE = """
import os, psycopg
from consumer import Consumer, Retry

wallet = Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=1))

@wallet.on("credited", raw=True)
def credit(event, connection):
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as other:
        other.execute("INSERT INTO public.tries VALUES (%s)", (event.id,))
        found = other.execute("SELECT count(*) FROM public.tries WHERE id = %s", (event.id,))
    if found.fetchone()[0] == 1:
        raise ValueError
"""


@pytest.mark.long
@pytest.mark.parametrize("offset", ["+10m", pytest.param("-10m", marks=pytest.mark.extended)])
def test_retries_follow_the_database_clock(site: ConsumerHarness, offset: str) -> None:
    """A skewed process clock neither skips the retry delay nor extends it by ten minutes."""
    site.hand_out(FAILS_ONCE)
    site.tracebacks = 3
    site.add(3)
    with site.connect() as connection:
        connection.execute("CREATE TABLE public.tries (id uuid, at timestamptz NOT NULL DEFAULT clock_timestamp())")
        site.consumer(**skewed_clock(offset))
        eventually(lambda: site.state()[2] == 3 and site.waiting() == 0)
        rows = connection.execute(
            "SELECT count(*), extract(epoch FROM max(at) - min(at))::float8 FROM public.tries GROUP BY id"
        ).fetchall()
    assert [number for number, _ in rows] == [2] * 3
    assert all(delay >= 0.75 for _, delay in rows), rows


@pytest.fixture
def ports() -> Iterator[list[int]]:
    with reserved_port() as first, reserved_port() as second:
        yield [first, second]


@pytest.mark.long
def test_idle_workers_keep_updating_their_heartbeat(site: ConsumerHarness, ports: list[int]) -> None:
    """This includes a worker whose reads stay empty because another worker receives the events."""
    for port in ports:
        site.consumer(CONSUMER_HTTP_PORT=str(port), CONSUMER_BLOCK_SECONDS="2", CONSUMER_CHECK_SECONDS="0.4")
    eventually(lambda: all(health(port, "/readyz")[0] == 200 for port in ports), ignoring=(OSError,))

    def updated_since(moment: float) -> bool:
        return all(time.monotonic() - health(port)[1]["worker-0"]["seconds"] > moment for port in ports)

    for number in range(1, round(fault_seconds(2, 30)) + 1):
        site.add(1)
        site.settled(number)
        eventually(partial(updated_since, time.monotonic() + 0.1))  # the margin covers rounding of the age
