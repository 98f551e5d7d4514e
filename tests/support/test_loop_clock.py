"""A stepped loop's timers wait for the test, while running loops and real waits keep real time."""

import importlib.util
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import clock
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import loop_clock
from tests.support.memory_transport import MemoryTransport
from tests.support.paths import ROOT
from tests.support.waiting import eventually

CHECK_SECONDS = 0.001


class SlowLoop:
    """A relay or a worker whose every iteration takes longer than its check interval."""

    def __init__(self, loop, timer):
        self.loop, self.timer = loop, timer
        self.was_due = []  # at the end of each iteration
        self._iterate = loop._iterate
        loop._iterate = self._iterate_slowly

    def _iterate_slowly(self, *arguments):
        result = self._iterate(*arguments)
        time.sleep(5 * CHECK_SECONDS)
        self.was_due.append(self.timer.is_due())
        return result


@pytest.fixture
def shared_tables():
    return ""


@pytest.fixture
def database_template(partitioned_template):
    return partitioned_template


@pytest.fixture(params=["relay", "worker"])
def slow(request, database_url, redis_url, prefix):
    given = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix, "check_seconds": CHECK_SECONDS}
    if request.param == "relay":
        loop = Relay(RelaySettings(**given))
        timer = loop._context.marker_check
    else:
        consumer = Consumer("ledger", topics=["accounts"])
        consumer.on("credited")(lambda event: None)
        loop = Worker(consumer, ConsumerSettings(**given), transport=MemoryTransport())
        timer = loop._fetcher._reclaimer._next_scan
    with closing(loop):
        yield SlowLoop(loop, timer)


@pytest.mark.long
def test_timer_becomes_due_only_when_the_test_advances_the_clock(slow):
    slow.loop.run_once()
    assert slow.was_due == [False]
    loop_clock.advance(CHECK_SECONDS)
    assert slow.timer.is_due()

    start, answers = loop_clock.now(), iter([False, False, True])
    eventually(lambda: (slow.loop.run_once(), next(answers))[1], poll_seconds=0)
    assert loop_clock.now() - start == pytest.approx(2 * loop_clock.STEP_SECONDS), "two attempts failed"


@pytest.mark.long
def test_clock_runs_only_during_a_run(slow):
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(slow.loop.run)
        try:
            eventually(lambda: True in slow.was_due, 30)
        finally:
            slow.loop.stop()
        running.result()
    assert loop_clock.now() == loop_clock.now()


def test_wait_that_steps_no_loop_leaves_the_clock_stopped():
    loop_clock.stop()
    start, answers = loop_clock.now(), iter([False, True])
    eventually(lambda: next(answers), poll_seconds=0)
    assert loop_clock.now() == start


def test_other_modules_keep_real_time():
    loop_clock.stop()
    loop_clock.advance(3600)
    assert time.monotonic() <= clock.monotonic() <= time.monotonic()


def test_list_has_every_module_that_compares_a_due_time_with_the_clock():
    """Otherwise the module would compare the stopped clock with the real one."""
    assert [name for name in loop_clock.TIMER_MODULES if not importlib.util.find_spec(name)] == []
    comparing = set()
    for path in [*ROOT.glob("consumer/**/*.py"), *ROOT.glob("outbox/**/*.py")]:
        source = path.read_text()
        if "clock.monotonic()" in source and any(use in source for use in (".due_at", "Timer(clock", "until: float")):
            comparing.add(".".join(path.relative_to(ROOT).with_suffix("").parts))
    unlisted = {name for name in comparing if not name.startswith(loop_clock.TIMER_MODULES)}
    assert unlisted == {"consumer.worker.renewal"}  # it has its own real timers
