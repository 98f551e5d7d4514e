"""Keep a worker, its running calls, its handler statistics and its payload types in the list of workers."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from consumer.worker.context import WorkerContext
from consumer.worker.running.calls import HandlerCall, RunningCalls
from outbox import clock
from outbox.errors import NodeUnavailable, TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.transport.workers import IDLE_REPORT_SECONDS, RunningCall, WorkerReport, sum_by_type

_log = Logger("consumer.worker")

#: Interval between samples of the running calls.
_SAMPLE_SECONDS = 1.0
#: Interval for removing expired reports.
_SURVEY_SECONDS = 300.0
#: Maximum time by which an unresponsive Redis delays a shutdown.
_CLOSE_SECONDS = 2.0
#: Limits of a report. Every status query reads all reports.
_MAX_CALLS = 20
_MAX_HANDLERS = 50
_MAX_TYPE_LENGTH = 200


class WorkerListing:
    """Samples the running calls in its own thread, so that handlers and reports never wait for each other."""

    def __init__(self, context: WorkerContext, calls: RunningCalls, database: Callable[[], str]) -> None:
        self._context = context
        self._database = database
        self._calls = calls
        self._payloads: dict[str, str] = {}
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        # Pydantic may complete a model here, which must not happen in another thread while a handler uses it.
        self._payloads = self._context.consumer.handler_table.payload_digests()
        thread = threading.Thread(target=self._run, name="list-worker", daemon=True)
        with suppress(RuntimeError):  # the thread limit must not stop the worker
            thread.start()
            self._thread = thread

    def close(self) -> None:
        """From any thread: remove the worker from the list."""
        self._closed.set()
        if self._thread:
            self._thread.join(_CLOSE_SECONDS)

    def _run(self) -> None:
        registry = self._context.transport.workers
        started = clock.monotonic()
        next_report = Timer()
        next_survey = Timer()
        while not self._closed.is_set():
            calls = self._calls.all()
            try:
                if calls or next_report.is_due():
                    delay = 0 if calls else IDLE_REPORT_SECONDS  # 0, so that the end of the last call is reported too
                    next_report.reset(delay)
                    if next_survey.is_due():  # first, because a new report would conceal that all have expired
                        registry.survey()
                        next_survey.reset(_SURVEY_SECONDS)
                    registry.write(self._report(calls, started))
            except TransportError as error:  # the worker's loop reports outages and denied access
                _log.debug("cannot update the list of workers: %s", error)
                if isinstance(error, TransportUnavailable | NodeUnavailable):
                    next_survey.trigger()
                    next_report.trigger()
            self._closed.wait(_SAMPLE_SECONDS)
        with suppress(TransportError):  # the report expires instead
            registry.delete(self._context.consumer.name, self._context.name)

    def _report(self, calls: list[HandlerCall], started: float) -> WorkerReport:
        context = self._context
        now = clock.monotonic()
        handlers = context.statistics.recent()
        others = sum_by_type(replace(each, type="") for each in handlers[_MAX_HANDLERS:])
        return WorkerReport(
            consumer=context.consumer.name,
            name=context.name,
            process=f"{socket.gethostname()}-{os.getpid()}",
            topics=list(context.consumer.topics),
            concurrency=context.settings.concurrency,
            uptime_seconds=now - started,
            running=len(calls),
            calls=[_describe(call, now) for call in calls[:_MAX_CALLS]],
            handlers=handlers[:_MAX_HANDLERS] + others,
            database=self._database(),
            payloads=self._payloads,
            copied_topics=[copy.topic for copy in context.consumer.copies],
        )


def _describe(call: HandlerCall, now: float) -> RunningCall:
    event = call.event
    return RunningCall(
        topic=event.topic,
        type=event.type[:_MAX_TYPE_LENGTH],
        id=event.id,
        events=len(call.items),
        seconds=now - call.started,
        timeout_seconds=call.handler.timeout_seconds,
    )
