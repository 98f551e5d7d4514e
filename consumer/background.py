"""Run a relay and consumers in threads of an application's process."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial
from typing import Any, Final, Self

import psycopg

from consumer.handlers import Consumer
from consumer.handlers.subscriptions import check_subscriptions
from consumer.operations.startup import examine_all, log_handlers
from consumer.processing.aio.event_loop import HandlerLoop, running_handlers
from consumer.processing.calls.wrapper import thread_context
from consumer.processing.lending.adapters.sqlalchemy_listeners import install_listeners
from consumer.processing.lending.startup import default_settings
from consumer.runtime.hosted import HostedWorker
from consumer.runtime.monkey_patching import check_monkey_patching
from consumer.runtime.shutdown import RELEASE_SECONDS, drain, join_all
from consumer.runtime.slots import check_distinct
from consumer.settings import ConsumerSettings
from outbox import clock
from outbox.doctor import Finding, examine
from outbox.doctor.preflight import startup_checks
from outbox.errors import DatabaseUnavailable, OutboxError, SettingsError
from outbox.loggers import Logger
from outbox.postgres import connections, search_path
from outbox.postgres import schema as schemas
from outbox.relay import Relay
from outbox.relay.loop import is_retryable
from outbox.retry import Stop
from outbox.settings import RelaySettings
from outbox.telemetry import Observer
from outbox.telemetry.health import Health
from outbox.text.formatting import one_line
from outbox.text.redaction import redact

__all__ = ["BackgroundServices"]

_log = Logger("consumer.background")

#: Maximum wait on entry for the first iteration of every loop, and the poll interval of that wait.
_START_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.01


class BackgroundServices:
    """Runs a relay and consumers in background threads for the duration of a ``with`` or ``async with`` block.

    It installs no signal handlers, does not configure logging and never exits the process. Leaving the block gives
    running handlers ``drain_seconds`` to finish. An instance can be entered again afterwards. Under ``async with``,
    async handlers and lifespans run on the caller's event loop.

    Args:
        consumers: The consumers to run, with one worker each.
        relay: Whether to run a relay. If several processes do, one relay is active at a time.
        settings: Settings of the consumers. Default: read from the environment on entry.
        relay_settings: Settings of the relay. Default: read from the environment, with the servers, key prefix and
            lanes of `settings`.
        observer: Receives the measurements, for example an `outbox.metrics.Metrics`.
        enabled: If false, the block reads no settings and starts nothing, and `is_healthy` is true. Use it in tests
            that run the application's lifespan without servers.

    Raises:
        SettingsError: On entry, if a setting is invalid.
        SchemaError: On entry, if a migration is missing.
        DatabaseUnavailable: On entry, if PostgreSQL cannot be reached. Redis is retried in the background.
        NotStarted: On entry, if the settings are strict and a startup check found an unsafe condition.
        Exception: On exit, the error that stopped the relay or a consumer, unless the block itself raised.
    """

    def __init__(
        self,
        *consumers: Consumer,
        relay: bool = True,
        settings: ConsumerSettings | None = None,
        relay_settings: RelaySettings | None = None,
        observer: Observer | None = None,
        enabled: bool = True,
    ) -> None:
        for consumer in consumers:
            if not isinstance(consumer, Consumer):
                raise TypeError(f"expected Consumer objects as separate arguments, got a {type(consumer).__name__}")
        if not consumers and not relay:
            raise SettingsError("BackgroundServices has nothing to run: pass a consumer, or relay=True")
        check_distinct(consumers)
        if enabled:
            install_listeners(*consumers)  # the application may be serving requests by the time the workers start
        self._consumers, self._relay, self._observer = consumers, relay, observer
        self._settings, self._relay_settings = settings, relay_settings
        self._enabled = enabled
        self._threads: _ServiceThreads | None = None

    @property
    def error(self) -> BaseException | None:
        """The first error that stopped the relay or a consumer. The others keep running."""
        return self._threads.errors[0] if self._threads and self._threads.errors else None

    @property
    def is_healthy(self) -> bool:
        """Whether every loop is running and none is stalled. As for ``/livez``, a server outage is not a failure."""
        return not self._enabled or (self._threads is not None and self._threads.is_healthy())

    def __enter__(self) -> Self:
        if self._enabled:
            self._prepare().start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._threads:
            self._threads.shut_down()
        if self.error and kind is None:
            raise self.error

    async def __aenter__(self) -> Self:
        if not self._enabled:
            return self
        threads = self._prepare()
        loop = asyncio.get_running_loop()
        starting = loop.run_in_executor(None, threads.start, loop)
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            threading.Thread(target=threads.shut_down, name="drain", daemon=True).start()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # Shielded, because a cancelled future that has not started would never run.
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self.__exit__, kind))

    def _prepare(self) -> _ServiceThreads:
        if self._threads and not self._threads.stopping.is_set():
            raise RuntimeError("these BackgroundServices are already running")
        settings, relay_settings = self._settings, self._relay_settings if self._relay else None
        try:
            shared = _shared_fields(settings or relay_settings) or default_settings(self._consumers)
            settings = settings or ConsumerSettings(**shared)
            if self._relay and relay_settings is None:
                relay_settings = RelaySettings(**shared)
        except SettingsError as error:
            error.add_note(
                "To run the application without servers, as in tests, use BackgroundServices(enabled=False)."
            )
            raise
        self._threads = _ServiceThreads(self._consumers, settings, relay_settings, self._observer)
        return self._threads


def _shared_fields(settings: ConsumerSettings | RelaySettings | None) -> dict[str, Any]:
    """Return the settings on which a relay and its consumers must agree."""
    names = ("database_url", "redis_url", "key_prefix", "lanes")
    return {name: getattr(settings, name) for name in names} if settings else {}


class _ServiceThreads:
    """The threads of one ``with`` block. They are daemons, so a blocked handler cannot prevent the process's exit."""

    def __init__(
        self,
        consumers: Sequence[Consumer],
        settings: ConsumerSettings,
        relay_settings: RelaySettings | None,
        observer: Observer | None,
    ) -> None:
        self._consumers, self._settings, self._relay_settings = consumers, settings, relay_settings
        self._observer, self._context = observer, copy_context()
        self._relay: Relay | None = None
        self._workers: list[HostedWorker] = []
        self._threads: list[threading.Thread] = []
        self._relay_started = threading.Event()
        self._lifecycle = threading.Lock()  # a cancelled entry shuts down while `start` is still running
        self._cleanup = ExitStack()
        self.stopping = Stop()
        self.errors: list[BaseException] = []

    def start(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Start the loops, and wait until each has checked its servers. After an error, nothing is left running."""
        try:
            with self._lifecycle:
                self._check()
                if not self.stopping.is_set():
                    if loop:
                        self._cleanup.enter_context(running_handlers(loop))
                    with HandlerLoop(loop).selected():
                        self._launch()
        except BaseException:
            self.shut_down()
            raise

    def shut_down(self) -> None:
        """Stop the loops. At the drain deadline, roll back the running handlers and release their deliveries."""
        self.stopping.set()
        with self._lifecycle, self._cleanup:
            for service in filter(None, (self._relay, *self._workers)):
                service.stop()
            workers, seconds = [hosted.worker for hosted in self._workers], self._settings.drain_seconds
            deadline = clock.monotonic() + seconds + RELEASE_SECONDS
            if drain(workers, seconds, partial(join_all, self._threads), _log):
                return
            # A worker whose handlers were cancelled now ends its lifespan, which may need the application's loop.
            if any(consumer.asynchronous and consumer.lifespan_function for consumer in self._consumers):
                join_all(self._threads, deadline - clock.monotonic())

    def is_healthy(self) -> bool:
        if self.stopping.is_set() or self.errors or any(hosted.is_blocked for hosted in self._workers):
            return False
        checks = [Health(hosted.heartbeats, self._settings.standstill_seconds) for hosted in self._workers]
        if self._relay and self._relay_settings:
            checks.append(Health(self._relay.heartbeats, self._relay_settings.standstill_seconds))
        return all(loop.status != "stands still" for health in checks for loop in health.loops())

    def _check(self) -> None:
        settings, relay_settings = self._settings, self._relay_settings
        checks: list[tuple[Callable[[], list[Finding]], bool]] = []
        if relay_settings:
            _check_schema(relay_settings, "outbox")
            checks.append((partial(examine, relay_settings, None, settings.schema_name), relay_settings.strict))
        if self._consumers:
            for consumer in self._consumers:
                check_subscriptions(consumer)
            log_handlers(self._consumers)
            check_monkey_patching()
            _check_schema(settings, "consumer")
            checks.append((partial(examine_all, self._consumers, settings), settings.strict))
        for check, strict in checks:
            self._cleanup.enter_context(startup_checks(check, strict=strict, stopping=self.stopping))

    def _launch(self) -> None:
        if self._relay_settings:
            self._relay = Relay(self._relay_settings, observer=self._observer)
            self._spawn("relay", partial(self._run_relay, self._relay))
        suspect_lock = threading.Lock()
        for consumer in self._consumers:
            self._workers.append(hosted := HostedWorker(consumer, self._settings, self._observer, suspect_lock))
            self._spawn(f"consumer {consumer.name}", hosted.run)
        started = [hosted.worker.started for hosted in self._workers] + ([self._relay_started] if self._relay else [])
        deadline = clock.monotonic() + _START_SECONDS
        while not (all(event.is_set() for event in started) or self.errors or self.stopping.is_set()):
            if clock.monotonic() > deadline:
                break
            time.sleep(_POLL_SECONDS)
        if self.errors:
            raise self.errors[0]

    def _run_relay(self, relay: Relay) -> None:
        try:
            relay.run_once()
        except Exception as error:
            if not is_retryable(error):  # otherwise `run` repeats and logs it
                relay.close()
                raise
        self._relay_started.set()
        relay.run()

    def _spawn(self, name: str, run: Callable[[], None]) -> None:
        def work() -> None:
            try:
                run()
            except BaseException as error:
                self.errors.append(error)
                _log.critical(
                    "%s stopped, and will not run until the application restarts: %s",
                    name,
                    redact(one_line(error)),
                    exc_info=not isinstance(error, OutboxError),
                    extra={"action": "background_failed"},
                )

        thread = threading.Thread(target=thread_context(self._context).run, args=(work,), name=name, daemon=True)
        thread.start()
        self._threads.append(thread)


def _check_schema(settings: ConsumerSettings | RelaySettings, branch: schemas.Branch) -> None:
    """Check the tables. The loops would retry a refused connection, and so hide a wrong password or host."""
    try:
        with connections.connect(settings.database_url.get_secret_value(), f"{branch} start", autocommit=True) as raw:
            if not search_path.has_schema(settings):
                search_path.refuse_ambiguous(search_path.current_schema(raw), branch)
            schemas.check_revision(raw, branch, settings.schema_name)
    except psycopg.OperationalError as error:
        raise DatabaseUnavailable(f"cannot connect to DATABASE_URL: {redact(one_line(error))}") from None
