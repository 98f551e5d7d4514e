"""The ``run`` command."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from consumer.cli.loading import load_or_report
from consumer.cli.options import Schema, Targets, load_settings
from consumer.cli.reloading import run_with_reload
from consumer.handlers import Consumer
from consumer.operations.startup import examine_all, log_handlers
from consumer.processing.lending.startup import default_settings
from consumer.runtime.children import Load
from consumer.runtime.forking import reset_signals_after_fork
from consumer.runtime.monkey_patching import check_monkey_patching
from consumer.runtime.shutdown import draining
from consumer.runtime.slots import allocate_slots, check_distinct
from consumer.runtime.supervisor import Supervisor
from consumer.runtime.threads import WorkerPool
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli.children import ChildCommand, relay_heartbeat_memory, start_relay, wait_for_exit
from outbox.cli.commands import (
    LogLevel,
    StrictStart,
    create_metrics,
    preflight_exit_code,
    service_lifecycle,
    signal_flag,
)
from outbox.cli.interpreter import python_command
from outbox.cli.targets import split_target
from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.telemetry.endpoint import monitored
from outbox.telemetry.health import Health, Heartbeat
from outbox.telemetry.logs import LogFormat, anonymous_file, configure_logging, install_console_handler

_log = Logger("consumer")


def run(
    context: typer.Context,
    targets: Targets,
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
    concurrency: Annotated[
        int | None,
        typer.Option(help="Handlers at once, per process and consumer; default: CONSUMER_CONCURRENCY, else 1."),
    ] = None,
    relay: Annotated[
        bool, typer.Option("--relay", help="Also run `outbox relay`, and exit if it exits. Several copies are safe.")
    ] = False,
    reload: Annotated[
        bool,
        typer.Option("--reload", help="For development: restart when a Python file changes. Needs the reload extra."),
    ] = False,
    reload_dir: Annotated[
        list[Path] | None,
        typer.Option(
            exists=True, file_okay=False, help="Watch this directory instead of the current one; implies --reload."
        ),
    ] = None,
) -> None:
    """Consume until SIGTERM or Ctrl-C. Any number of instances can run, on any number of machines.

    Every process runs all the listed consumers, with the same settings.

    After SIGTERM or Ctrl-C, running handlers have CONSUMER_DRAIN_SECONDS to finish. Only a second Ctrl-C (SIGINT)
    exits immediately.

    Exit code 70: a handler could not be interrupted after its timeout_seconds. 75: the drain timed out and unfinished
    deliveries were released. 78: with --strict, a startup check failed.

    Example: consumer run myapp.handlers:wallet --processes 4
    """
    configure_logging(log_level, log_format)
    for target in targets if relay or reload or reload_dir else ():  # only a child imports them
        split_target(target)
    if schema:
        os.environ["CONSUMER_SCHEMA"] = schema  # for the handlers' `first_time` and unique calls, and for the relay
    if relay:
        reloading = [f"--reload-dir={each}" for each in reload_dir or ()] + (["--reload"] if reload else [])
        options = list(_forwarded_options(context))
        relay_options = [each for each in options if each.startswith(("--log-level=", "--log-format=", "--strict"))]
        _run_with_relay([*options, *reloading, *targets], relay_options)
    if reload or reload_dir:
        run_with_reload([*_forwarded_options(context), *targets], reload_dir or [Path.cwd()], _drain_seconds())
        return
    other_loops = {"relay": Heartbeat(memory)} if (memory := relay_heartbeat_memory()) else {}
    load = partial(_load, targets, schema, strict, log_format, processes=processes, concurrency=concurrency)
    if (_processes_from_environment() if processes is None else processes) > 1:
        names = _run_supervised(load, log_format, other_loops)
    else:
        consumers, settings = load(None)
        if settings.processes > 1:  # the application has set the variable, and its import must not precede a fork
            arguments = [*_forwarded_options(context), f"--processes={settings.processes}", *targets]
            python_command("consumer", "run", *arguments).replace_process()
        _run_in_process(consumers, settings, other_loops)
        names = [consumer.name for consumer in consumers]
    for name in names:
        _log.info("consumer %s stopped", name, extra={"action": "consumer_stopped"})


def _load(
    targets: Sequence[str],
    schema: str | None,
    strict: bool,
    log_format: LogFormat,
    settings: ConsumerSettings | None,
    **options: int | None,
) -> tuple[list[Consumer], ConsumerSettings]:
    """Import the application and prepare this process for its handlers. See `Load`."""
    consumers = [load_or_report(target) for target in targets]
    if settings is None:
        install_console_handler(log_format)  # the import may have disabled our loggers
        check_distinct(consumers)
        check_monkey_patching()
        settings = _load_settings(consumers, schema, strict, **options)
    install_console_handler(log_format, processes=settings.processes, threads=settings.concurrency * len(consumers))
    reset_signals_after_fork()
    return consumers, settings


def _processes_from_environment() -> int:
    """Return CONSUMER_PROCESSES before the application is imported. `_load` reports an invalid value."""
    value = os.environ.get("CONSUMER_PROCESSES", "").strip()
    return int(value) if value.isdecimal() else 1


def _load_settings(
    consumers: Sequence[Consumer], schema: str | None, strict: bool, **options: int | None
) -> ConsumerSettings:
    """Load the settings. An error in an option's value names the flag as well as the variable."""
    given = {name: number for name, number in options.items() if number is not None}
    try:
        return load_settings(schema, strict, **default_settings(consumers), **given)
    except SettingsError as error:
        message = str(error)
        for name in given:
            variable = ConsumerSettings.variable(name)
            message = message.replace(f"{variable}:", f"--{name} / {variable}:")
        raise SettingsError(message) from None


def _drain_seconds() -> float:
    """Return the drain time before the application is imported, which may set variables with ``load_dotenv()``."""
    try:
        return ConsumerSettings().drain_seconds
    except SettingsError:  # the child reports it if it persists
        return float(ConsumerSettings.model_fields["drain_seconds"].default)


def _forwarded_options(context: typer.Context) -> Iterator[str]:
    """Yield the options on the command line, except those that make this the parent of another ``consumer run``.

    A default is omitted, because as an option it would override a child's variable.
    """
    for parameter in context.command.params:
        name = parameter.name or ""
        source = context.get_parameter_source(name)
        is_given = source is not None and source.name == "COMMANDLINE"
        if name not in ("targets", "relay", "reload", "reload_dir") and is_given:
            value = context.params[name]
            yield parameter.opts[0] if value is True else f"{parameter.opts[0]}={value}"


def _run_with_relay(arguments: Sequence[str], relay_options: Sequence[str]) -> NoReturn:
    """Run ``consumer run ARGUMENTS`` and a relay until either exits. The relay stops last, after the drain."""
    if (port := os.environ.get("OUTBOX_HTTP_PORT")) and port == os.environ.get("CONSUMER_HTTP_PORT"):
        raise SettingsError("OUTBOX_HTTP_PORT and CONSUMER_HTTP_PORT are the same port: change or unset the first")
    file = anonymous_file()
    stopping = signal_flag()
    with (
        start_relay(*relay_options, heartbeat_file=file) as relay,
        ChildCommand("consumer", "run", *arguments, heartbeat_file=file) as consumers,
    ):
        code = wait_for_exit([relay, consumers], stopping)
    raise typer.Exit(code or consumers.exit_code() or 0)


def _run_supervised(load: Load, log_format: LogFormat, other_loops: dict[str, Heartbeat]) -> list[str]:
    """Return the names of the consumers that have run."""

    def check(consumers: Sequence[Consumer], settings: ConsumerSettings) -> int:
        log_handlers(consumers)
        return preflight_exit_code(partial(examine_all, consumers, settings), strict=settings.strict)

    install_console_handler(log_format, processes=2)
    supervisor = Supervisor(load, check, create_metrics, other_loops)
    if code := supervisor.run():
        raise typer.Exit(code)
    return supervisor.names


def _run_in_process(
    consumers: Sequence[Consumer], settings: ConsumerSettings, other_loops: dict[str, Heartbeat]
) -> None:
    log_handlers(consumers)
    metrics = create_metrics(settings)
    worker = (
        Worker(consumers[0], settings, observer=metrics)
        if len(consumers) == 1
        else WorkerPool(
            consumers, allocate_slots([consumer.name for consumer in consumers]), settings, observer=metrics
        )
    )
    health = Health(worker.heartbeats | other_loops, settings.standstill_seconds, settings.prefix)
    with (
        monitored(settings, health, metrics),
        draining(worker, settings.drain_seconds) as stop,
        service_lifecycle(stop, lambda: examine_all(consumers, settings), strict=settings.strict),
    ):
        for consumer in consumers:
            _log.info("consumer %s started", consumer.name, extra={"action": "consumer_started"})
        worker.run()
