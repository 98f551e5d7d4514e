"""A timeout interrupts only the handler, even when it races with completion."""

from __future__ import annotations

import gc
import logging
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import psycopg
import pytest
from psycopg.pq import TransactionStatus

from consumer.processing.containment import timeouts
from consumer.processing.containment.timeouts import _Interrupt
from outbox.errors import HandlerTimeout
from tests.consumer.processing.handler_clock import HandlerClock
from tests.support.waiting import eventually


class Info:
    transaction_status = TransactionStatus.INTRANS


class Connection:
    """A connection with no running statement."""

    info = Info()


RAW: psycopg.Connection[Any] = Connection()  # type: ignore[assignment]


def nothing() -> None: ...


@pytest.fixture
def frequent_thread_switches() -> Iterator[None]:
    """Switch threads as often as possible to expose races."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


def spin(seconds: float) -> str:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass
    return "done"


def limited(work: Callable[[], object], seconds: float, overdue: Callable[[], object] = nothing) -> object:
    return timeouts.within(seconds, work, RAW, overdue)


def _race(rounds: int) -> Counter[str]:
    """Run calls that finish near their deadline. The code after each call must never be interrupted."""
    chance, ended = random.Random(80), Counter[str]()
    seconds = 0.0005

    def plain() -> str:
        return spin(duration)

    def swallow() -> str:
        with suppress(BaseException):
            spin(duration)
        return "done"

    def fail() -> None:
        spin(duration)
        raise LookupError

    def clean_up() -> str:
        try:
            return spin(duration)
        finally:
            spin(0.0001)

    def in_pieces() -> str:
        while time.perf_counter() < end:
            with lock:
                sum(range(20))
        return "done"

    lock = threading.RLock()
    stray_interrupts = 0
    for _ in range(rounds):
        duration = chance.uniform(0, 2 * seconds)
        end = time.perf_counter() + duration
        work = chance.choice([plain, swallow, fail, clean_up, in_pieces])
        try:
            try:
                ended[str(limited(work, seconds))] += 1
            except HandlerTimeout as error:
                ended["timeout"] += 1
                ended["interrupted"] += isinstance(error.__cause__, _Interrupt)
            except LookupError:
                ended["its own"] += 1
            for _ in range(50):  # the consumer's own code
                sum(range(5))
        except _Interrupt:
            stray_interrupts += 1
        assert lock.acquire(blocking=False)
        lock.release()
    assert stray_interrupts == 0
    return ended


@pytest.mark.long
@pytest.mark.usefixtures("frequent_thread_switches")
def test_interrupt_never_arrives_after_the_call() -> None:
    ended = _race(1000)

    def covers_each_ending() -> bool:
        ended.update(_race(100))
        return min(ended["done"], ended["timeout"], ended["interrupted"]) > 0

    eventually(covers_each_ending)  # a watchdog without CPU time interrupts nothing


@pytest.mark.extended
@pytest.mark.timeout(1800)  # each of about 5,000 timeouts reads the process table, which is long beside other tests
@pytest.mark.usefixtures("frequent_thread_switches")
def test_interrupt_never_arrives_after_the_call_under_stress() -> None:
    ended = _race(10_000)
    assert min(ended[how] for how in ("done", "timeout", "interrupted", "its own")) > 50


def test_lock_acquisition_is_not_interrupted() -> None:
    class Lock:
        taken = False

        def acquire(self) -> None:
            self.taken = True
            end = time.perf_counter() + 0.1
            while time.perf_counter() < end:
                pass

        def release(self) -> None:
            self.taken = False

    lock = Lock()

    def work() -> None:
        lock.acquire()
        try:
            spin(60)
        finally:
            lock.release()

    with pytest.raises(HandlerTimeout):
        limited(work, 0.02)
    assert not lock.taken


def test_logging_locks_are_released() -> None:
    """Another thread must be able to log after an interrupt that arrives while a logging lock is held."""
    handler = logging.Handler()

    def work() -> None:
        handler.acquire()
        handler.acquire()
        logging._lock.acquire()  # type: ignore[attr-defined]
        spin(60)

    with pytest.raises(HandlerTimeout):
        limited(work, 0.01)
    taken: list[bool] = []

    def take() -> None:
        for lock in (handler.lock, logging._lock):  # type: ignore[attr-defined]
            taken.append(lock.acquire(timeout=10))
            lock.release()

    other = threading.Thread(target=take)
    other.start()
    other.join(30)
    assert taken == [True, True]


@pytest.mark.long
@pytest.mark.usefixtures("frequent_thread_switches")
# An interrupt can arrive in a weak reference callback. Python discards it there, and the watchdog raises it again.
@pytest.mark.filterwarnings("ignore:(?s).*_Interrupt:pytest.PytestUnraisableExceptionWarning")
def test_interrupted_logging_does_not_block_other_threads() -> None:
    log = logging.getLogger("tests.time_limits")

    def log_repeatedly() -> None:
        while True:
            log.warning("still there")

    for _ in range(30):
        with pytest.raises(HandlerTimeout):
            limited(log_repeatedly, 0.005)
    other = threading.Thread(
        target=lambda: logging.getLogger("tests.time_limits.other").warning("from another thread"), daemon=True
    )
    other.start()
    other.join(30)
    assert not other.is_alive()


def test_logging_locks_are_released_after_reconfiguration() -> None:
    """`logging.config`, which Django uses, clears the handler list while the handlers remain in use."""
    log, handler = logging.getLogger("tests.time_limits.configured"), logging.NullHandler()
    handler.lock = threading.RLock()
    log.addHandler(handler)
    known = logging._handlerList[:]  # type: ignore[attr-defined]
    try:
        logging._handlerList.clear()  # type: ignore[attr-defined]
        handler.acquire()
        timeouts._release_logging_locks()
        assert not handler.lock._is_owned()  # type: ignore[attr-defined]
    finally:
        logging._handlerList[:] = known  # type: ignore[attr-defined]
        log.removeHandler(handler)


def test_stopped_clock_keeps_a_call_from_expiring(clock: HandlerClock) -> None:
    """Without this, the tests that use the clock would fail only on a busy machine."""

    def work() -> str:
        time.sleep(0.1)
        return "finished"

    assert limited(work, 0.005) == "finished"


def test_late_interrupt_does_not_reach_the_caller(clock: HandlerClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watchdog decides to interrupt, but does so only after the call has finished."""
    raise_in, decided, raised = timeouts._raise_in, threading.Event(), threading.Event()
    calls: list[Any] = []

    def work() -> None:
        calls.append(timeouts._thread.call)
        clock.start()
        decided.wait(60)

    def late(thread: int, kind: type[BaseException] | None) -> None:
        if kind is not None:
            decided.set()
            eventually(lambda: calls[0]._ended)
            time.sleep(0.05)  # time for the call to return, if it did not wait for the watchdog
        raise_in(thread, kind)
        if kind is not None:
            raised.set()

    monkeypatch.setattr(timeouts, "_raise_in", late)
    with pytest.raises(HandlerTimeout):
        limited(work, 0.01)
    assert raised.wait(60)


@pytest.fixture
def discarded() -> Iterator[list[object]]:
    """The exception types that Python discarded."""
    kinds: list[object] = []
    before, sys.unraisablehook = sys.unraisablehook, lambda raised: kinds.append(raised.exc_type)
    yield kinds
    sys.unraisablehook = before


def test_finalizer_is_not_interrupted(clock: HandlerClock) -> None:
    finalized: list[bool] = []

    class Slow:
        def __del__(self) -> None:
            clock.start()
            eventually(lambda: timeouts._thread.call and timeouts._thread.call.expired)
            time.sleep(5 * timeouts.TICK_SECONDS)
            finalized.append(True)

    def work() -> None:
        Slow()
        spin(60)

    with pytest.raises(HandlerTimeout):
        limited(work, 0.005)
    assert finalized


@pytest.mark.long
def test_discarded_interrupt_is_raised_again(discarded: list[object], clock: HandlerClock) -> None:
    """Python discards exceptions in garbage collector callbacks."""
    worker = threading.current_thread()

    def slow(phase: str, info: dict[str, int]) -> None:
        if threading.current_thread() is worker:
            gc.callbacks.remove(slow)
            clock.start()
            eventually(lambda: False)

    def work() -> None:
        gc.callbacks.append(slow)
        while slow in gc.callbacks:  # `collect` does nothing while another thread collects
            gc.collect(0)
        eventually(lambda: False)

    with pytest.raises(HandlerTimeout) as caught:
        limited(work, 0.005)
    assert _Interrupt in discarded
    assert isinstance(caught.value.__cause__, _Interrupt)


@pytest.mark.long
def test_cleanup_is_not_interrupted(clock: HandlerClock) -> None:
    cleaned_up: list[str] = []

    def work() -> None:
        try:
            clock.start()
            spin(60)
        finally:
            try:
                raise LookupError
            except LookupError:
                time.sleep(1.2 * timeouts.REPEAT_SECONDS)
            time.sleep(5 * timeouts.TICK_SECONDS)
            cleaned_up.append("up")

    with pytest.raises(HandlerTimeout):
        limited(work, 0.01)
    assert cleaned_up == ["up"]


def test_return_after_the_deadline_is_a_timeout() -> None:
    """The handler may have caught the interrupt and done only part of its work."""

    def swallow() -> str:
        with suppress(BaseException):
            spin(60)
        return "done"

    with pytest.raises(HandlerTimeout, match=r"timeout_seconds=0\.01"):
        limited(swallow, 0.01)


def test_earlier_deadline_wakes_the_deadline_thread() -> None:
    """The thread is asleep until the longer deadline."""
    assert limited(lambda: "done", 3600) == "done"
    with pytest.raises(HandlerTimeout):
        limited(lambda: spin(3600), 0.05)


def test_previous_deadline_does_not_affect_the_next_call() -> None:
    with suppress(HandlerTimeout):  # on a stalled machine
        limited(lambda: spin(0.01), 0.05)
    assert limited(lambda: spin(0.08), 30) == "done"


def test_calls_share_one_deadline_thread() -> None:
    """Individual calls start no thread."""
    threads = set(threading.enumerate())
    for _ in range(1000):
        limited(nothing, 30)
    assert {thread.name for thread in set(threading.enumerate()) - threads} <= {"deadlines"}
    assert [thread.name for thread in threading.enumerate()].count("deadlines") == 1


@pytest.mark.long
def test_failing_callback_does_not_disable_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "_GRACE_SECONDS", 0)
    blocked = threading.Lock()
    blocked.acquire()

    def broken() -> None:
        blocked.release()
        raise RuntimeError("hook")

    with pytest.raises(HandlerTimeout):
        limited(lambda: blocked.acquire(timeout=60), 0.01, broken)
    with pytest.raises(HandlerTimeout):
        limited(lambda: spin(60), 0.01)


def test_watchdog_ends_with_its_call() -> None:
    watchdogs: list[threading.Thread] = []
    before = set(threading.enumerate())

    def work() -> None:
        try:
            spin(60)
        finally:
            watchdogs.extend(each for each in set(threading.enumerate()) - before if each.name == "handler watchdog")

    while not watchdogs:  # on a busy machine, the timeout can precede the call
        with pytest.raises(HandlerTimeout):
            limited(work, 0.01)
    (thread,) = watchdogs
    thread.join(30)
    assert not thread.is_alive()
    assert limited(lambda: "done", 30) == "done"


def test_slow_cancellation_does_not_delay_another_timeout() -> None:
    cancelling, answered = threading.Event(), threading.Event()

    class Unresponsive:
        def cancel_statement(self) -> None:
            cancelling.set()
            answered.wait()

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(timeouts.within, 0.01, answered.wait, Unresponsive(), nothing)
        try:
            assert cancelling.wait(30)
            with pytest.raises(HandlerTimeout):
                limited(lambda: spin(30), 0.01)
        finally:
            answered.set()
        assert isinstance(first.exception(30), HandlerTimeout)


def test_timeout_is_enforced_at_the_thread_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    limited(nothing, 30)  # starts the deadline thread
    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(HandlerTimeout) as caught:
        limited(lambda: spin(30), 0.01)
    assert isinstance(caught.value.__cause__, _Interrupt)


def test_garbage_collection_is_disabled_during_thread_inspection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Garbage collection during inspection can deadlock older Python versions."""
    monkeypatch.setattr(timeouts, "_GC_CAN_DEADLOCK", True)
    collections = list[str]()
    before = gc.get_threshold()
    gc.callbacks.append(lambda phase, info: collections.append(phase))
    try:
        gc.set_threshold(1)
        assert [[] for _ in range(99)]
        assert collections, "these allocations must normally trigger a collection"
        inspected = timeouts._inspect_threads(lambda: (collections.clear(), [[] for _ in range(99)], list(collections)))
        assert inspected[-1] == []
        assert gc.isenabled()
    finally:
        gc.set_threshold(*before)
        gc.callbacks.pop()
