"""The ``run`` command."""

from __future__ import annotations

import logging
from typing import Annotated

import typer

from consumer.cli.loading import load_or_report
from consumer.cli.options import Schema, Target, load_settings
from consumer.operations.doctor import examine
from consumer.runtime.monkey_patching import check_monkey_patching
from consumer.runtime.shutdown import draining
from consumer.runtime.supervisor import Supervisor
from consumer.runtime.threads import WorkerPool
from consumer.worker import Worker
from consumer.worker.shared_state import allocate_states
from outbox.cli.commands import (
    LogLevel,
    StrictStart,
    create_metrics,
    preflight_exit_code,
    service_lifecycle,
)
from outbox.telemetry.endpoint import monitored
from outbox.telemetry.health import Health
from outbox.telemetry.logs import LogFormat, configure_logging, install_console_handler


def run(
    target: Target,
    schema: Schema = None,
    strict: StrictStart = False,
    log_level: LogLevel = "info",
    log_format: Annotated[
        LogFormat,
        typer.Option("--log-format", envvar="CONSUMER_LOG_FORMAT", help="Log line format: text or JSON."),
    ] = LogFormat.TEXT,
    processes: Annotated[
        int | None,
        typer.Option(help="Number of processes, supervised if more than one; default: CONSUMER_PROCESSES, else 1."),
    ] = None,
    threads: Annotated[int | None, typer.Option(help="Threads per process; default: CONSUMER_THREADS, else 1.")] = None,
) -> None:
    """Consume until SIGTERM or Ctrl-C. Any number of instances can run, on any number of machines.

    After SIGTERM, running handlers have CONSUMER_DRAIN_SECONDS to finish; a second signal exits immediately.

    Exit code 70: a handler could not be interrupted after its timeout_seconds. 75: the drain timed out and unfinished
    deliveries were released. 78: with --strict, a startup check failed.

    Example: consumer run myapp.handlers:wallet --processes 4
    """
    configure_logging(log_level, log_format)
    consumer = load_or_report(target)
    concurrency = {"processes": processes, "threads": threads}
    settings = load_settings(
        schema, strict, **{name: number for name, number in concurrency.items() if number is not None}
    )
    install_console_handler(log_format, processes=settings.processes, threads=settings.threads)
    check_monkey_patching()
    log = logging.getLogger("consumer")
    if settings.processes > 1:
        supervisor = Supervisor(
            consumer,
            settings,
            lambda: preflight_exit_code(lambda: examine(consumer, settings), strict=settings.strict),
            create_metrics(settings),
        )
        if code := supervisor.run():
            raise typer.Exit(code)
        log.info("consumer %s stopped", consumer.name, extra={"action": "consumer_stopped"})
        return
    metrics = create_metrics(settings)
    worker = (
        Worker(consumer, settings, observer=metrics)
        if settings.threads == 1
        else WorkerPool(consumer, settings, allocate_states(settings.threads), observer=metrics)
    )
    with (
        monitored(settings, Health(worker.pulses, settings.standstill_seconds, settings.prefix), metrics),
        draining(worker, settings.drain_seconds) as stop,
        service_lifecycle(stop, lambda: examine(consumer, settings), strict=settings.strict),
    ):
        log.info("consumer %s started", consumer.name, extra={"action": "consumer_started"})
        worker.run()
    log.info("consumer %s stopped", consumer.name, extra={"action": "consumer_stopped"})
