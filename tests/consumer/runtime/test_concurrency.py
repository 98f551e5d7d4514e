"""Worker threads and processes: poison messages, startup and shutdown."""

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

from tests.support.consumer_harness import KEY, ConsumerHarness, QueueHarness
from tests.support.probing import health
from tests.support.process_tree import HANDLERS, children, effects, send, start_consumer, wait_for_processes
from tests.support.process_tree import site as site
from tests.support.waiting import eventually

ORPHAN = """
import subprocess
@wallet.on("orphan", raw=True)
def orphan(event, connection):
    subprocess.run(["sh", "-c", "sh -c 'exit 3' & exit 0"], check=True)
    connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
"""
POISON_TYPES = ("exit", "kill", "crash")


def starts(site: ConsumerHarness) -> Counter[str]:
    return Counter(line.split()[0] for line in site.starts.read_text().splitlines())


def dead_letters(site: ConsumerHarness) -> dict[str, tuple[str, str]]:
    rows = site.polling.rows("SELECT event_id::text, reason, error FROM public.dead_letters")
    return {event_id: (reason, error) for event_id, reason, error in rows}


def has_exited(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def assert_new_events_are_processed(site: ConsumerHarness, while_: Callable[[], bool]) -> None:
    """Send events one at a time, and wait for each to be applied, until `while_` is false."""

    def finished() -> bool:
        (event,) = send(site, "credited")
        eventually(lambda: effects(site)[event])
        return not while_()

    eventually(finished, 300, poll_seconds=0.2)


# --- poison messages ---


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "options"),
    [
        ("stream", ("--processes", "2")),
        pytest.param("stream", ("--processes", "2", "--concurrency", "2"), marks=pytest.mark.extended),
        pytest.param("queue", ("--processes", "2"), marks=pytest.mark.extended),
    ],
    ids=["processes", "and threads", "jobs"],
    indirect=["site"],
)
def test_poison_message_is_started_five_times(site: ConsumerHarness, options: tuple[str, ...]) -> None:
    """Claims never expire here, so every redelivery comes from crash recovery."""
    good = send(site, *["credited"] * 20)
    bad = send(site, *POISON_TYPES)
    good += send(site, *["credited"] * 40)
    start_consumer(site, *options)
    assert_new_events_are_processed(site, lambda: len(dead_letters(site)) < len(bad))
    eventually(lambda: set(good) <= set(effects(site)))
    eventually(lambda: site.pending() == 0)
    found = dead_letters(site)
    assert set(found) == set(bad)
    assert {reason for reason, _ in found.values()} == {"process_died"}
    with site.connect() as connection:
        kept = [row[0] for row in connection.execute("SELECT fields FROM public.dead_letters")]
    assert [dict(zip(parts[::2], parts[1::2], strict=True))[b"data"] for parts in kept] == [b"{}"] * 3
    assert {error.partition(":")[0] for _, error in found.values()} == {"ProcessDied"}
    if "--concurrency" not in options:  # a crash among concurrent calls is counted without this line
        assert "1 of 5" in site.output()
    assert "4 of 5" in site.output()
    failures = [line for line in site.output().splitlines() if "action=handler_failed" in line]
    assert all(" of 5" in line for line in failures), "every crash is counted"
    # A crash counts against every concurrent call, also one that has not yet written its start.
    assert {starts(site)[event] for event in bad} <= ({3, 4, 5, 6} if "--concurrency" in options else {5})
    applied = effects(site)
    assert set(applied.values()) == {1}
    assert set(good) <= set(applied)
    assert site.state()[3] == len(applied)
    if isinstance(site, QueueHarness):
        assert {site.lists.job("accounts", uuid.UUID(job)).status for job in bad} == {"failed"}  # type: ignore[union-attr]


@pytest.mark.long
@pytest.mark.parametrize("site", ["queue", pytest.param("stream", marks=pytest.mark.extended)], indirect=True)
def test_poison_message_is_dead_lettered_under_an_external_supervisor(site: ConsumerHarness) -> None:
    """With an external supervisor, only Redis counts deliveries; events fetched together are isolated too."""
    good, bad = send(site, *["credited"] * 20), send(site, "exit")
    good += send(site, *["credited"] * 20)
    finished = threading.Event()

    def supervise() -> None:
        while not finished.is_set():
            process = start_consumer(site, CONSUMER_CLAIM_SECONDS="0.3")
            while process.poll() is None and not finished.wait(0.05):
                pass
            process.terminate()
            process.wait()

    loop = threading.Thread(target=supervise)
    loop.start()
    try:
        eventually(lambda: starts(site)[bad[0]] >= 2)
        assert_new_events_are_processed(site, lambda: not dead_letters(site))
        eventually(lambda: set(good) <= set(effects(site)))
        eventually(lambda: site.pending() == 0)
    finally:
        finished.set()
        loop.join()
    assert {event: reason for event, (reason, _) in dead_letters(site).items()} == {bad[0]: "process_died"}
    assert starts(site)[bad[0]] == 5
    applied = effects(site)
    assert set(applied.values()) == {1}
    assert set(good) <= set(applied)


@pytest.mark.long
def test_poison_message_in_a_batch_is_identified(site: ConsumerHarness) -> None:
    good = send(site, *["counted"] * 30, data="null")
    (bad,) = send(site, "counted", data='"deadly"')
    good += send(site, *["counted"] * 30, data="null")
    start_consumer(site, "--processes", "2", CONSUMER_MAX_DELIVERIES="2")
    eventually(lambda: set(dead_letters(site)) == {bad})
    eventually(lambda: set(good) <= set(effects(site)))
    eventually(lambda: site.pending() == 0)
    assert effects(site) == Counter(good)
    assert starts(site)[bad] <= 3, "once in the batch, then up to CONSUMER_MAX_DELIVERIES times in isolation"


@pytest.mark.long
def test_external_kill_does_not_affect_other_processes(site: ConsumerHarness) -> None:
    """Events interrupted by SIGKILL run again and are not dead-lettered."""
    parent = start_consumer(site, "--processes", "2")
    # Until both workers have started, one of two children may be the short-lived preflight process.
    eventually(lambda: "action=consumer_started" in site.output())
    assert "action=consumer_handlers" in site.output()
    good: list[str] = []
    for number in range(4):
        pids = eventually(lambda: found if len(found := children(parent)) == 2 else [])
        batch = send(site, *["credited"] * 50)
        good += batch
        eventually(lambda: starts(site).keys() & batch)  # noqa: B023
        os.kill(pids[number % 2], signal.SIGKILL)
        eventually(lambda: pids[number % 2] not in children(parent))  # noqa: B023
    eventually(lambda: set(good) == set(effects(site)) and site.pending() == 0)
    assert effects(site) == Counter(good)
    assert dead_letters(site) == {}


# --- parent and children ---


@pytest.mark.long
def test_sigterm_stops_all_processes(site: ConsumerHarness) -> None:
    parent = start_consumer(site, "--processes", "3")
    pids = wait_for_processes(site, 3)
    assert set(children(parent)) >= pids
    parent.terminate()
    assert parent.wait(60) == 0
    assert all(map(has_exited, pids))
    assert "action=consumer_started" in site.output()
    assert site.output().count("action=consumer_handlers") == 1
    assert "action=consumer_stopped" in site.output()
    assert site.redis.xinfo_consumers(KEY, "ledger") == []


@pytest.mark.long
def test_signals_are_never_lost(site: ConsumerHarness) -> None:
    """The signal arrives while the supervisor forks, before a child has installed its handlers, or later."""
    for number in range(5):
        parent = start_consumer(site, "--processes", "3")
        eventually(lambda: len(children(parent)) >= min(number, 3))  # noqa: B023 - called here
        time.sleep(0.008 * number)
        if number:
            parent.send_signal(signal.SIGINT if number % 2 else signal.SIGTERM)
            assert parent.wait(60) in (0, -signal.SIGTERM, -signal.SIGINT)
        else:
            parent.kill()


@pytest.mark.long
def test_hung_handler_determines_the_exit_code(site: ConsumerHarness) -> None:
    parent = start_consumer(site, "--processes", "2", CONSUMER_DRAIN_SECONDS="0.3")
    wait_for_processes(site, 2)
    (event,) = send(site, "hang")
    eventually(lambda: starts(site)[event])
    parent.terminate()
    assert parent.wait(60) == 75
    assert site.redis.xpending_range(KEY, "ledger", "-", "+", 9)[0]["times_delivered"] == 0


@pytest.mark.long
def test_second_sigint_kills_the_children(site: ConsumerHarness) -> None:
    parent = start_consumer(site, "--processes", "2")
    pids = wait_for_processes(site, 2)
    (event,) = send(site, "hang")
    eventually(lambda: starts(site)[event])
    parent.send_signal(signal.SIGINT)
    eventually(lambda: len(children(parent)) == 1)
    parent.send_signal(signal.SIGINT)
    assert parent.wait(60) == 128 + signal.SIGKILL
    assert all(map(has_exited, pids))


@pytest.mark.long
def test_children_exit_when_the_supervisor_is_killed(site: ConsumerHarness) -> None:
    parent = start_consumer(site, "--processes", "3")
    pids = wait_for_processes(site, 3)
    parent.kill()
    parent.wait()
    eventually(lambda: all(map(has_exited, pids)))
    eventually(lambda: site.redis.xinfo_consumers(KEY, "ledger") == [])  # they shut down cleanly


@pytest.mark.long
@pytest.mark.parametrize("options", [("--processes", "3"), ("--concurrency", "3")], ids=lambda options: options[0][2:])
def test_fatal_error_stops_all_processes(site: ConsumerHarness, options: tuple[str, ...]) -> None:
    send(site, "credited")
    site.redis.hset("{accounts:0}:relay", "lanes", "4")
    started = start_consumer(site, *options)
    assert started.wait(60) == 1
    assert "error: OUTBOX_LANES" in site.output()
    assert "action=process_ended" not in site.output()


@pytest.mark.long
def test_import_error_is_reported_once(site: ConsumerHarness) -> None:
    (site.folder / "shop.py").write_text("import nothing_of_the_kind")
    assert start_consumer(site, "--processes", "3").wait(60) == 1
    assert site.output().count("error:") == 1


@pytest.mark.long
def test_strict_mode_starts_no_workers_if_preflight_fails(site: ConsumerHarness) -> None:
    site.redis.config_set("maxmemory-policy", "allkeys-lru")
    site.redis.config_set("maxmemory", "100mb")
    send(site, "credited")
    assert start_consumer(site, "--processes", "2", "--strict").wait(60) == 78
    assert site.output().count("error:") == 1
    assert site.pending() <= 0


@pytest.mark.long
def test_process_without_progress_restarts_with_backoff(site: ConsumerHarness) -> None:
    (site.folder / "shop.py").write_text(
        HANDLERS + "\nwallet.handler_table.find = lambda *_: os._exit(9)\n"  # as soon as anything is delivered
    )
    send(site, "credited")
    parent = start_consumer(site, "--processes", "2")
    begun = time.monotonic()
    eventually(lambda: " 0.4 s" in site.output())
    number = site.output().count("action=process_ended")
    assert number <= 20 + 10 * (time.monotonic() - begun)
    parent.terminate()
    parent.wait(60)


@pytest.mark.long
def test_health_reports_the_slowest_worker(site: ConsumerHarness, port: int) -> None:
    """A process that is frozen during a handler cannot respond."""
    start_consumer(site, "--processes", "2", CONSUMER_HTTP_PORT=str(port), CONSUMER_STANDSTILL_SECONDS="1")
    eventually(lambda: health(port, "/readyz")[0] == 200, ignoring=(OSError,))
    (event,) = send(site, "hang")
    eventually(lambda: starts(site)[event])
    pid = int(site.starts.read_text().split()[-1])
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: sorted(loop["status"] for loop in health(port)[1].values()) == ["ok", "stands still"])
        assert health(port)[0] == 503
    finally:
        os.kill(pid, signal.SIGCONT)
    eventually(lambda: health(port)[0] == 200)
    Path(site.folder / "go").touch()


@pytest.mark.long
def test_supervisor_reaps_orphans_as_pid_1(site: ConsumerHarness) -> None:
    (site.folder / "shop.py").write_text(HANDLERS + ORPHAN)
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    try:
        subprocess.run([*unshare, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("PID namespaces are unavailable")
    process = start_consumer(site, "--processes", "2", before=unshare)
    ids = send(site, *["orphan"] * 5)
    eventually(lambda: effects(site) == Counter(ids))
    (first,) = children(process)
    eventually(lambda: all(not has_exited(pid) for pid in child_pids(first)))
    os.kill(first, signal.SIGTERM)
    assert process.wait(60) == 0


def child_pids(pid: int) -> list[int]:
    return [int(found) for found in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
