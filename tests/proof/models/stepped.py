"""Relays and workers that run one iteration at a time and can be suspended within it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, Literal
from unittest import mock

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.loop import _is_retryable
from outbox.errors import TransportUnavailable
from outbox.relay import Relay
from outbox.relay.loop import is_retryable
from outbox.settings import RelaySettings
from outbox.transport import Router

#: How a suspended iteration continues. After a timeout, the outcome of the Redis request is unknown.
Resumption = Literal["resumes", "dies", "timeout"]
#: The documented limit of an acknowledgement's delay.
DELAY_SECONDS = 0.5
#: Timeout for one iteration.
_SECONDS = 60.0


def _replace(target: object, name: str, value: object) -> None:
    """Set an attribute that must already exist, so that a rename cannot disable the replacement."""
    assert hasattr(target, name), f"{target!r} has no attribute {name}"
    setattr(target, name, value)


class _Died(KeyboardInterrupt):
    """Simulates a killed process. KeyboardInterrupt is never treated as a handler failure."""


class Stepped:
    """Runs a component in a thread that advances only while the caller waits, which makes examples deterministic."""

    def __init__(self) -> None:
        self.stopped = False
        self._stop_at: str | None = None
        self._resumption: Resumption = "resumes"
        self._yielded, self._resumed = threading.Semaphore(0), threading.Semaphore(0)
        self._result: Any = None
        self.error: BaseException | None = None  # from the last iteration
        self._ended = False
        threading.Thread(target=self._work, daemon=True).start()

    def iterate(self, stop_at: str | None = None) -> Any:
        """Run one iteration, suspending at `stop_at`. Return its counts, or None if it is suspended or failed.

        A failed iteration is retried once, because a server restart leaves a broken connection.
        """
        self._stop_at = stop_at
        done = self._advance()
        return self._advance() if done is None and not self.stopped else done

    def resume(self, resumption: Resumption = "resumes") -> Any:
        """Finish the suspended iteration."""
        self._resumption, self.stopped = resumption, False
        return self._advance()

    def kill(self) -> None:
        """Stop the component without a graceful shutdown."""
        if self.stopped:
            self.resume("dies")
        self._ended = True
        self._advance()
        self._disconnect()

    def reach(self, point: str) -> None:
        """Suspend the component's thread if `point` is the requested one."""
        if point != self._stop_at:
            return
        self._stop_at, self.stopped = None, True
        self._yielded.release()
        self._resumed.acquire()
        if self._resumption == "dies":
            raise _Died
        if self._resumption == "timeout":
            raise TransportUnavailable("timeout", "TIMEOUT")

    def _advance(self) -> Any:
        self._resumed.release()
        assert self._yielded.acquire(timeout=_SECONDS), "the iteration timed out"
        if self.stopped or isinstance(self._result, _Died):
            return None
        self.error = None
        if isinstance(self._result, BaseException):
            self.error, self._result = self._result, None
            self._failed(self.error)
        return self._result

    def _work(self) -> None:
        while True:
            self._resumed.acquire()
            try:
                self._result = None
                if self._ended:
                    return
                self._result = self._run_once()
            except BaseException as error:
                self._result = error
            finally:
                self._yielded.release()

    def _run_once(self) -> Any:
        raise NotImplementedError

    def _failed(self, error: BaseException) -> None:
        """Handle a retryable error as `run` does; raise any other."""
        raise NotImplementedError

    def _disconnect(self) -> None:
        """Close the component's connections."""
        raise NotImplementedError


def _suspend_around(transport: Router, name: str, reach: Callable[[str], None]) -> None:
    """Add suspension points before and after one method. A wrapper object would hide the transport's type."""
    function = getattr(transport, name)

    def suspending(*arguments: Any, **options: Any) -> Any:
        reach(f"before {name}")
        result = function(*arguments, **options)
        reach(f"after {name}")
        return result

    _replace(transport, name, suspending)


class _InlineExecutor(Executor):
    """Runs submitted functions synchronously."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)
        return future


class SteppedRelay(Stepped):
    """A relay that can be suspended before sealing, before publishing, and before it receives the publish reply.

    It seals a small window with its poll, as after a notification, except in an iteration that is to be suspended
    between the two.
    """

    POINTS = ("before seal", "before publish", "after publish")

    def __init__(self, settings: RelaySettings) -> None:
        super().__init__()
        transport = Router.from_url(settings.redis_url.get_secret_value())
        _suspend_around(transport, "publish", self.reach)
        self._relay = Relay(settings, transport=transport)
        self._relay._seal_thread.shutdown()
        _replace(self._relay, "_seal_thread", _InlineExecutor())
        batches = self._relay._context.store.batches
        seal = batches.seal

        def stops(*arguments: Any, **options: Any) -> Any:
            self.reach("before seal")
            return seal(*arguments, **options)

        _replace(batches, "seal", stops)
        sleeper = mock.Mock(wraps=self._relay._sleeper, wants_queue_length=False)
        type(sleeper).expects_events = property(lambda _: self._stop_at != "before seal")
        _replace(self._relay._sealer, "_sleeper", sleeper)

    def _run_once(self) -> Any:
        return self._relay.run_once()

    def _failed(self, error: BaseException) -> None:
        if not is_retryable(error):
            raise error
        self._relay._on_failure(error)

    def _disconnect(self) -> None:
        self._relay.close()


class SteppedWorker(Stepped):
    """A worker that can be suspended in a handler, before a barrier, and before or after the acknowledgement.

    It delays acknowledgements as under `Worker.run`, except in an iteration that is to be suspended at one.

    Args:
        renews: Run the renewal threads, which continue while the worker is suspended.
    """

    _ACKNOWLEDGEMENT_POINTS = ("before delayed barrier", "before ack", "after ack")
    POINTS = ("in a handler", "before barrier", *_ACKNOWLEDGEMENT_POINTS)

    def __init__(
        self, settings: ConsumerSettings, consumer: Callable[[Callable[[str], None]], Consumer], *, renews: bool = False
    ) -> None:
        super().__init__()
        self._transport = Router.from_url(settings.redis_url.get_secret_value(), block_seconds=settings.block_seconds)
        _suspend_around(self._transport, "ack", self.reach)
        read = self._transport.read
        _replace(self._transport, "read", lambda *arguments: read(*arguments[:-1], 0))  # no writer runs while it blocks
        self._worker = Worker(consumer(self.reach), settings, transport=self._transport)
        if not renews:
            _replace(self._worker._parts.renewal, "start", lambda: None)
        processor = self._worker._processor
        for name in ("seconds", "_longest"):
            _replace(processor._lock_wait, name, 0.02)  # suspended workers hold ledger rows
        yield_to_barrier = processor._transactions.yield_to_barrier

        def stops_before_barrier() -> None:
            self.reach("before barrier")
            yield_to_barrier()

        _replace(processor._transactions, "yield_to_barrier", stops_before_barrier)
        self._delay_acknowledgements()

    def _delay_acknowledgements(self) -> None:
        delay = self._worker._acknowledgement_delay
        seconds_for = delay.seconds_for
        confirm_delayed = self._worker._processor.barrier.confirm_delayed

        def seconds_unless_suspended(*arguments: Any) -> float:
            return 0.0 if self._stop_at in self._ACKNOWLEDGEMENT_POINTS else seconds_for(*arguments)

        def stops_before_barrier(items: Any) -> bool:
            self.reach("before delayed barrier")
            return confirm_delayed(items)

        _replace(delay, "seconds_for", seconds_unless_suspended)
        _replace(self._worker._processor.barrier, "confirm_delayed", stops_before_barrier)
        delay.activate()

    def shut_down(self) -> None:
        """Finish any suspended iteration, and stop gracefully."""
        if self.stopped:
            self.resume()
        self._worker.stop()
        self._worker.run()
        self.kill()

    def _run_once(self) -> Any:
        return self._worker.run_once()

    def _failed(self, error: BaseException) -> None:
        if not _is_retryable(error):
            raise error
        self._worker._failed(error)

    def _disconnect(self) -> None:
        self._worker._parts.renewal.close()
        self._worker._engine.dispose()
        self._transport.close()


class SteppedLaneWorker(SteppedWorker):
    """A worker with `Order.KEY` handlers, which can also be suspended while it fetches."""

    FETCH_POINTS = ("before read", "after read", "before claim", "after claim", "after pending_entries")

    def __init__(self, settings: ConsumerSettings, consumer: Callable[[Callable[[str], None]], Consumer]) -> None:
        super().__init__(settings.model_copy(update={"block_seconds": 0.001}), consumer)
        for name in ("read", "claim", "pending_entries"):
            _suspend_around(self._transport, name, self.reach)
