"""Worker threads and processes: poison messages (case O-62), startup and shutdown."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.consumer_harness import KEY, ConsumerHarness, QueueHarness, both
from tests.support.probing import free_port, health
from tests.support.process_tree import HANDLERS, children, effects, send, wide, working
from tests.support.process_tree import site as site
from tests.support.waiting import eventually

ORPHAN = """
import subprocess
@wallet.on("orphan", raw=True)
def orphan(event, connection):
    subprocess.run(["sh", "-c", "sh -c 'exit 3' & exit 0"], check=True)
    connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
"""
DEADLY = ("exit", "kill", "crash")


def starts(site: ConsumerHarness) -> Counter[str]:
    return Counter(line.split()[0] for line in site.starts.read_text().splitlines())


def letters(site: ConsumerHarness) -> dict[str, tuple[str, str]]:
    with site.connect() as connection:
        rows = connection.execute("SELECT event_id::text, reason, error FROM public.dead_letters").fetchall()
    return {event_id: (reason, error) for event_id, reason, error in rows}


def gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def fresh_are_handled_within(site: ConsumerHarness, seconds: float, while_: Callable[[], bool], after: int = 1) -> None:
    """One event after the other, until something is over, which must be so within two minutes. How soon those `after` which they come
    are done is up to the machine."""
    eventually(lambda: len(effects(site)) >= after, 60, site.output()[-3000:])
    end, event = time.monotonic() + 120, ""
    while while_():
        assert time.monotonic() < end, site.output()[-3000:]
        (event,) = send(site, "credited")
        eventually(lambda: effects(site)[event], seconds, site.output()[-3000:])  # noqa: B023 - called here
    assert event, "it was over before any came"


# --- events that end their process ---


@pytest.mark.parametrize(
    ("site", "options"),
    [
        ("stream", ("--processes", "2")),
        pytest.param("stream", ("--processes", "2", "--threads", "2"), marks=pytest.mark.long),
        pytest.param("queue", ("--processes", "2"), marks=pytest.mark.long),
    ],
    ids=["processes", "and threads", "jobs"],
    indirect=["site"],
)
def test_o_62_poison_message_is_started_five_times(site: ConsumerHarness, options: tuple[str, ...]) -> None:
    """Claims last for ten minutes, so whatever is done again is handed on by those who know."""
    good = send(site, *["credited"] * 40)
    bad = send(site, *DEADLY)
    good += send(site, *["credited"] * 200)
    wide(site, *options)
    fresh_are_handled_within(site, 5, lambda: len(letters(site)) < len(bad), after=len(good))
    eventually(lambda: site.pending() == 0)
    found = letters(site)
    assert set(found) == set(bad)
    assert {reason for reason, _ in found.values()} == {"process_died"}
    with site.connect() as connection:
        kept = [row[0] for row in connection.execute("SELECT fields FROM public.dead_letters")]
    assert [dict(zip(parts[::2], parts[1::2], strict=True))[b"data"] for parts in kept] == [b"{}"] * 3
    assert {error for _, error in found.values()} == {"ProcessDied: process died while a handler was at this event"}
    assert "handler failed (start 1 of 5), tried again in " in site.output()
    assert "(start 4 of 5)" in site.output()
    assert "not counted" not in site.output()
    assert [starts(site)[event] for event in bad] == [5, 5, 5]
    applied = effects(site)
    assert set(applied.values()) == {1}
    assert set(good) <= set(applied)
    assert site.state()[3] == len(applied)
    if isinstance(site, QueueHarness):
        assert {site.lists.job("accounts", uuid.UUID(job)).status for job in bad} == {"failed"}  # type: ignore[union-attr]


@pytest.mark.long
@both
def test_o_62_with_a_supervisor_of_its_own(site: ConsumerHarness) -> None:
    """With an external supervisor, only Redis counts deliveries; events fetched together are isolated too."""
    good, bad = send(site, *["credited"] * 20), send(site, "exit")
    good += send(site, *["credited"] * 20)
    over = threading.Event()

    def forever() -> None:
        while not over.is_set():
            process = wide(site, CONSUMER_CLAIM_SECONDS="0.5")
            while process.poll() is None and not over.wait(0.05):
                pass
            process.terminate()
            process.wait()

    loop = threading.Thread(target=forever)
    loop.start()
    try:
        eventually(lambda: starts(site)[bad[0]] >= 2, 60)
        fresh_are_handled_within(site, 5, lambda: not letters(site))
        eventually(lambda: site.pending() == 0)
    finally:
        over.set()
        loop.join()
    assert {event: reason for event, (reason, _) in letters(site).items()} == {bad[0]: "process_died"}
    assert starts(site)[bad[0]] == 5
    applied = effects(site)
    assert set(applied.values()) == {1}
    assert set(good) <= set(applied)


def test_poison_message_in_a_batch_is_identified(site: ConsumerHarness) -> None:
    good = send(site, *["counted"] * 30, data="null")
    (bad,) = send(site, "counted", data='"deadly"')
    good += send(site, *["counted"] * 30, data="null")
    wide(site, "--processes", "2", CONSUMER_MAX_DELIVERIES="2")
    eventually(lambda: set(letters(site)) == {bad}, 60, site.output()[-3000:])
    eventually(lambda: site.pending() == 0)
    assert effects(site) == Counter(good)
    assert starts(site)[bad] <= 3, "with the others, and as often as it may alone"


@pytest.mark.long
def test_external_kill_does_not_affect_other_processes(site: ConsumerHarness) -> None:
    """Children are killed -9 at random while they work: what they were at runs again, and nothing is put aside."""
    parent = wide(site, "--processes", "2")
    good = send(site, *["credited"] * 3000)
    killed = 0
    while killed < 6:
        before = len(effects(site))
        if before < 3000:
            eventually(lambda: len(effects(site)) > before or len(effects(site)) == 3000)  # noqa: B023 - called here
        for pid in children(parent)[killed % 2 :][:1]:
            os.kill(pid, signal.SIGKILL)
            killed += 1
    eventually(lambda: set(good) == set(effects(site)) and site.pending() == 0, 30, site.output()[-3000:])
    assert effects(site) == Counter(good)
    assert letters(site) == {}


# --- parent and children ---


def test_sigterm_stops_all_processes(site: ConsumerHarness) -> None:
    parent = wide(site, "--processes", "3")
    pids = working(site, 3)
    assert set(children(parent)) >= pids
    parent.terminate()
    assert parent.wait(30) == 0
    assert all(map(gone, pids))
    assert "started, 3 processes" in site.output()
    assert " stopped" in site.output()
    assert site.redis.xinfo_consumers(KEY, "ledger") == []


@pytest.mark.long
def test_signals_are_never_lost(site: ConsumerHarness) -> None:
    """While the parent forks, while a child has no ways with signals yet, and later."""
    for number in range(5):
        parent = wide(site, "--processes", "3")
        eventually(lambda: len(children(parent)) >= min(number, 3))  # noqa: B023 - called here
        time.sleep(0.008 * number)
        if number:
            parent.send_signal(signal.SIGINT if number % 2 else signal.SIGTERM)
            assert parent.wait(30) in (0, -signal.SIGTERM, -signal.SIGINT)
        else:
            parent.kill()


def test_hung_handler_determines_the_exit_code(site: ConsumerHarness) -> None:
    parent = wide(site, "--processes", "2", CONSUMER_DRAIN_SECONDS="0.3")
    working(site, 2)
    (event,) = send(site, "hang")
    eventually(lambda: starts(site)[event])
    parent.terminate()
    assert parent.wait(30) == 75
    assert site.redis.xpending_range(KEY, "ledger", "-", "+", 9)[0]["times_delivered"] == 0


def test_a_second_signal_kills(site: ConsumerHarness) -> None:
    parent = wide(site, "--processes", "2")
    pids = working(site, 2)
    (event,) = send(site, "hang")
    eventually(lambda: starts(site)[event])
    parent.terminate()
    eventually(lambda: len(children(parent)) == 1)
    parent.terminate()
    assert parent.wait(30) == 128 + signal.SIGKILL
    assert all(map(gone, pids))


def test_children_end_when_their_parent_is_killed(site: ConsumerHarness) -> None:
    parent = wide(site, "--processes", "3")
    pids = working(site, 3)
    parent.kill()
    parent.wait()
    eventually(lambda: all(map(gone, pids)), 20)
    assert eventually(lambda: site.redis.xinfo_consumers(KEY, "ledger") == []), "and in good order"


@pytest.mark.parametrize("options", [("--processes", "3"), ("--threads", "3")], ids=lambda options: options[0][2:])
def test_fatal_error_stops_all_processes(site: ConsumerHarness, options: tuple[str, ...]) -> None:
    send(site, "credited")
    site.redis.hset("{accounts:0}:relay", "lanes", "4")
    started = wide(site, *options)
    assert started.wait(30) == 1
    assert "error: OUTBOX_LANES" in site.output()
    assert "restarting" not in site.output()


def test_import_error_is_reported_once(site: ConsumerHarness) -> None:
    (site.folder / "shop.py").write_text("import nothing_of_the_kind")
    assert wide(site, "--processes", "3").wait(30) == 1
    assert site.output().count("error:") == 1


def test_strict_mode_starts_no_workers_if_preflight_fails(site: ConsumerHarness) -> None:
    site.redis.config_set("maxmemory-policy", "allkeys-lru")
    site.redis.config_set("maxmemory", "100mb")
    send(site, "credited")
    assert wide(site, "--processes", "2", "--strict").wait(60) == 78
    assert site.output().count("error: not started") == 1
    assert site.pending() <= 0


def test_process_without_progress_restarts_with_backoff(site: ConsumerHarness) -> None:
    (site.folder / "shop.py").write_text(
        HANDLERS + "\nwallet.handler = lambda kind: os._exit(9)\n"  # as soon as anything is delivered
    )
    send(site, "credited")
    parent = wide(site, "--processes", "2")
    begun = time.monotonic()
    eventually(lambda: "restarting in 0.4 s" in site.output(), 60)
    number = site.output().count("restarting")
    assert number <= 20 + 10 * (time.monotonic() - begun)
    parent.terminate()
    parent.wait(30)


@pytest.mark.long
@pytest.mark.parametrize("options", [("--processes", "2"), ("--threads", "2")], ids=lambda options: options[0][2:])
def test_o_84_health_reports_the_slowest_worker(site: ConsumerHarness, options: tuple[str, ...]) -> None:
    port = free_port()
    wide(site, *options, CONSUMER_HTTP_PORT=str(port), CONSUMER_STANDSTILL_SECONDS="3")
    eventually(lambda: health(port, "/readyz")[0] == 200, ignoring=(OSError,))
    (event,) = send(site, "hang")
    eventually(lambda: starts(site)[event])
    eventually(lambda: health(port)[0] == 503, 20)
    loops = health(port)[1]
    assert sorted(loop["status"] for loop in loops.values()) == ["ok", "stands still"]
    Path(site.folder / "go").touch()
    eventually(lambda: health(port)[0] == 200)


@pytest.mark.long
def test_as_process_1_of_a_container_it_reaps_orphans(site: ConsumerHarness) -> None:
    (site.folder / "shop.py").write_text(HANDLERS + ORPHAN)
    alone = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    try:
        subprocess.run([*alone, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("no namespaces of its own here")
    process = wide(site, "--processes", "2", before=alone)
    ids = send(site, *["orphan"] * 5)
    eventually(lambda: effects(site) == Counter(ids), 30, site.output()[-2000:])
    (first,) = children(process)
    eventually(lambda: all(not gone(pid) for pid in _below(first)))
    os.kill(first, signal.SIGTERM)
    assert process.wait(30) == 0


def _below(pid: int) -> list[int]:
    return [int(found) for found in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
