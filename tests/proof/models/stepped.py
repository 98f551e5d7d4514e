"""Relays and workers that do one round at a time, can be stopped in the middle of it, and go on later with what they believed."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, Literal

from consumer import Consumer
from consumer import worker as workers
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import relay as relays
from outbox.errors import TransportUnavailable
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import Router

#: How it goes on from where it stands. Without an answer, it does not know whether Redis has done what it was asked for.
Fate = Literal["goes on", "dies", "no answer"]
#: Longest time that a round may take, on the slowest machine.
_SECONDS = 60.0


class _Died(KeyboardInterrupt):
    """As if the process had been killed there: the one error that nobody takes for a handler's."""


class Stepped:
    """Something that has a thread of its own, which runs only while we wait for it: so an example does the same each time."""

    def __init__(self) -> None:
        self.stopped = False
        self._stop_at: str | None = None
        self._fate: Fate = "goes on"
        self._ours, self._its = threading.Semaphore(0), threading.Semaphore(0)
        self._result: Any = None
        self.error: BaseException | None = None  # of the last round
        self._ended = False
        threading.Thread(target=self._work, daemon=True).start()

    def round(self, stop_at: str | None = None) -> Any:
        """Run one round, or up to a point in it, if it gets there; once more after an error, which a restart of a server leaves.
        Returns what it did; None: it stands there, or a server fails."""
        self._stop_at = stop_at
        done = self._let_go()
        return self._let_go() if done is None and not self.stopped else done

    def go_on(self, fate: Fate = "goes on") -> Any:
        """From where it stands to the end of its round."""
        self._fate, self.stopped = fate, False
        return self._let_go()

    def kill(self) -> None:
        """End it, wherever it is; it can leave nothing in order."""
        if self.stopped:
            self.go_on("dies")
        self._ended = True
        self._let_go()
        self._cut()

    def reach(self, point: str) -> None:
        """Called at points where it can be stopped, by its thread."""
        if point != self._stop_at:
            return
        self._stop_at, self.stopped = None, True
        self._ours.release()
        self._its.acquire()
        if self._fate == "dies":
            raise _Died
        if self._fate == "no answer":
            raise TransportUnavailable("no answer", "TIMEOUT")

    def _let_go(self) -> Any:
        self._its.release()
        assert self._ours.acquire(timeout=_SECONDS), "it hangs"
        if self.stopped or isinstance(self._result, _Died):
            return None
        self.error = None
        if isinstance(self._result, BaseException):
            self.error, self._result = self._result, None
            self._failed(self.error)
        return self._result

    def _work(self) -> None:
        while True:
            self._its.acquire()
            try:
                self._result = None
                if self._ended:
                    return
                self._result = self._run_once()
            except BaseException as error:
                self._result = error
            finally:
                self._ours.release()

    def _run_once(self) -> Any:
        raise NotImplementedError

    def _failed(self, error: BaseException) -> None:
        """See to an error as `run` does, or raise it."""
        raise NotImplementedError

    def _cut(self) -> None:
        """End its connections."""
        raise NotImplementedError


class _Stops:
    """A transport at which its user stops, before one kind of call and after it."""

    def __init__(self, transport: Router, call: str, reach: Callable[[str], None]) -> None:
        self._transport, self._call, self._reach = transport, call, reach

    def __getattr__(self, name: str) -> Any:
        function = getattr(self._transport, name)
        if name != self._call:
            return function

        def stops(*arguments: Any, **options: Any) -> Any:
            self._reach(f"before {name}")
            result = function(*arguments, **options)
            self._reach(f"after {name}")
            return result

        return stops


class _AtOnce(Executor):
    """Does one after the other what a relay does at the same time."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)
        return future


class SteppedRelay(Stepped):
    """It can be stopped with rows in hand that are not sealed, with a batch that is not published, and with one that is, before it hears
    of it."""

    POINTS = ("before seal", "before publish", "after publish")

    def __init__(self, settings: RelaySettings) -> None:
        super().__init__()
        transport = Router.from_url(settings.redis_url.get_secret_value())
        self._relay = Relay(settings, transport=_Stops(transport, "publish", self.reach))  # type: ignore[arg-type]
        self._relay._ahead.shutdown()
        self._relay._ahead = _AtOnce()  # type: ignore[assignment]
        seal = self._relay._store.seal

        def stops(*arguments: Any, **options: Any) -> Any:
            self.reach("before seal")
            return seal(*arguments, **options)

        self._relay._store.seal = stops  # type: ignore[method-assign]

    def _run_once(self) -> Any:
        return self._relay.run_once()

    def _failed(self, error: BaseException) -> None:
        if not relays.is_retryable(error):
            raise error
        self._relay._failed(error)

    def _cut(self) -> None:
        self._relay.close()


class SteppedWorker(Stepped):
    """A worker that can be suspended in a handler, before the barrier, and before or after the acknowledgement."""

    POINTS = ("in a handler", "before barrier", "before ack", "after ack")

    def __init__(self, settings: ConsumerSettings, consumer: Callable[[Callable[[str], None]], Consumer]) -> None:
        super().__init__()
        self._transport = Router.from_url(settings.redis_url.get_secret_value(), block_seconds=settings.block_seconds)
        stops: Any = _Stops(self._transport, "ack", self.reach)
        stops.read = lambda *arguments: self._transport.read(*arguments[:-1], 0)  # new entries come while nobody waits
        self._worker = Worker(consumer(self.reach), settings, transport=stops)
        self._worker._claims.keep = lambda: None  # type: ignore[method-assign]  # nothing happens by itself
        processor = self._worker._processor
        processor._lock_wait.seconds = processor._lock_wait._longest = 0.02  # suspended workers hold ledger rows
        barrier = processor._transactions.barrier

        def stops_before_barrier(ids: Any) -> Any:
            self.reach("before barrier")
            return barrier(ids)

        processor._transactions.barrier = stops_before_barrier  # type: ignore[method-assign]

    def _run_once(self) -> Any:
        return self._worker.run_once()

    def _failed(self, error: BaseException) -> None:
        if not workers._worth_retrying(error):
            raise error
        self._worker._failed(error)

    def _cut(self) -> None:
        self._worker._claims.close()
        self._worker._engine.dispose()
        self._transport.close()
