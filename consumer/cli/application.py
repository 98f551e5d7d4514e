"""The ``consumer`` command. Connection URLs come only from the environment, to keep passwords out of process lists."""

from __future__ import annotations

import importlib
import json
import logging
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from types import TracebackType
from typing import Annotated, Any

import typer

from consumer.cli import dead_letters as dead_cli
from consumer.cli import jobs as jobs_cli
from consumer.cli.dead_letters import Schema
from consumer.handlers import Consumer
from consumer.ledger import Ledger
from consumer.ledger.roles import ROLES
from consumer.operations.doctor import examine
from consumer.operations.reconcile import Report
from consumer.operations.reconcile import reconcile as reconciled
from consumer.runtime.shutdown import draining
from consumer.runtime.supervisor import Supervisor
from consumer.runtime.threads import WorkerPool
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.shared_state import notes
from outbox import operations
from outbox.cli import completion
from outbox.cli.commands import (
    AsJson,
    Everything,
    Json,
    LogLevel,
    Prefix,
    Rate,
    Strict,
    StrictStart,
    TransactionSeconds,
    Version,
    WrongCommandLine,
    confirmed,
    in_order,
    looked,
    metered,
    refuse_to_ask,
    report,
    run_app,
    run_migrate,
    shown_steps,
    started,
    still_at_it,
    stop_on_signals,
    warn_of_unknown_variables,
)
from outbox.doctor import TRANSACTION_SECONDS, Limits
from outbox.errors import OutboxError, SettingsError
from outbox.operations.replay import EVENTS_PER_SECOND, replay_positions
from outbox.postgres import schema as schemas
from outbox.postgres.roles import script
from outbox.retry import Stop
from outbox.settings import RelaySettings, address_from_environment
from outbox.telemetry.endpoint import monitored
from outbox.telemetry.health import Health
from outbox.telemetry.logs import LogFormat, configure_logging, print_exception
from outbox.text.formatting import format_duration

app = typer.Typer(
    name="consumer",
    help="Idempotent consumer: every event takes effect exactly once.\n\nSet DATABASE_URL for PostgreSQL and"
    " REDIS_URL for Redis (or Valkey). Other settings are CONSUMER_… environment variables; see "
    "docs/reference/settings.md.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)
app.add_typer(dead_cli.app)
app.add_typer(jobs_cli.app)
app.command()(dead_cli.waiting)
app.command()(dead_cli.status)

#: A consumer seen within this period cannot be deregistered.
_GONE_SECONDS = 3600.0
#: Keeps date subtraction within the range of datetime.
_LONGEST_DAYS = 365_000

Target = Annotated[str, typer.Argument(metavar="MODULE:NAME", help="The Consumer, e.g. myapp.handlers:wallet.")]


@app.callback()
def _options(version: Version = False) -> None:
    pass


@app.command()
def migrate(
    schema: Schema = None,
    sql: Annotated[bool, typer.Option("--sql", help="Print the statements for a DBA instead of running them.")] = False,
    as_json: Json = False,
) -> None:
    """Create or upgrade the consumer's tables. Safe to run at any time, including concurrently.

    Example: consumer migrate
    """
    warn_of_unknown_variables(ConsumerSettings, RelaySettings)
    run_migrate("consumer", schema or os.environ.get("CONSUMER_SCHEMA") or "public", sql, as_json)


@app.command()
def roles(schema: Schema = None, prefix: Prefix = "outbox") -> None:
    """Print SQL that creates least-privilege consumer, operator and monitor roles. Run it in psql as a superuser.

    Example: consumer roles | psql app
    """
    sys.stdout.write(script("consumer", ROLES, schema or os.environ.get("CONSUMER_SCHEMA") or "public", prefix))


@app.command()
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
    consumer = _loaded(target)
    width = {"processes": processes, "threads": threads}
    settings = _settings(schema, strict, **{name: number for name, number in width.items() if number is not None})
    if settings.processes > 1 or settings.threads > 1:
        configure_logging(log_level, log_format, processes=settings.processes, threads=settings.threads, again=True)
    log = logging.getLogger("consumer")
    if settings.processes > 1:
        supervisor = Supervisor(
            consumer,
            settings,
            lambda: looked(lambda: examine(consumer, settings), strict=settings.strict),
            metered(settings),
        )
        if code := supervisor.run():
            raise typer.Exit(code)
        log.info("consumer %s stopped", consumer.name, extra={"action": "consumer_stopped"})
        return
    metrics = metered(settings)
    worker = (
        Worker(consumer, settings, observer=metrics)
        if settings.threads == 1
        else WorkerPool(consumer, settings, notes(settings.threads), observer=metrics)
    )
    with (
        monitored(settings, Health(worker.pulses, settings.standstill_seconds), metrics),
        draining(worker, settings.drain_seconds) as stop,
        started(stop, lambda: examine(consumer, settings), strict=settings.strict),
    ):
        log.info("consumer %s started", consumer.name, extra={"action": "consumer_started"})
        worker.run()
    log.info("consumer %s stopped", consumer.name, extra={"action": "consumer_stopped"})


@app.command()
def doctor(
    target: Target,
    schema: Schema = None,
    as_json: AsJson = False,
    strict: Strict = False,
    everything: Everything = False,
    transaction_seconds: TransactionSeconds = TRANSACTION_SECONDS,
) -> None:
    """Check the servers, tables and settings, and report problems with their remedies. Changes nothing.

    Exit code 0: no errors; 1: errors; 3: with --strict, warnings.

    Example: as a deployment check: consumer doctor myapp.handlers:wallet --strict
    """
    limits = Limits(transaction_seconds=transaction_seconds)
    findings = examine(_loaded(target), _settings(schema), limits)
    report(findings, as_json=as_json, strict=strict, everything=everything)


@app.command()
def reconcile(
    target: Target,
    days: Annotated[
        float, typer.Option(min=0.001, max=_LONGEST_DAYS, help="Compare events recorded within this many days.")
    ] = 7,
    grace: Annotated[
        float, typer.Option(min=0, max=_LONGEST_DAYS * 86_400, help="Seconds before an event counts as missing.")
    ] = 300,
    repair: Annotated[bool, typer.Option("--repair", help="Republish missing events to this consumer only.")] = False,
    rate: Rate = EVENTS_PER_SECOND,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, including every ID.")] = False,
    outbox_schema: Annotated[str | None, typer.Option(help="Default: OUTBOX_SCHEMA, else public.")] = None,
    schema: Schema = None,
) -> None:
    """Compare an outbox (OUTBOX_DATABASE_URL, else DATABASE_URL) with this consumer's ledger (DATABASE_URL).

    If a repair is interrupted, run it again; events processed since then are skipped. It is throttled like a replay.

    Exit code 0: no missing or extra events; 3: some were found, even if repaired.

    Example: consumer reconcile myapp.handlers:wallet --days 1 --repair
    """
    consumer = _loaded(target)
    settings = _settings(schema)
    theirs: dict[str, Any] = {"schema_name": outbox_schema} if outbox_schema else {}
    if address := address_from_environment("OUTBOX_DATABASE_URL"):
        theirs["database_url"] = address
    relay_settings = RelaySettings(**theirs)
    with operations.opened(relay_settings) as (store, outbox, transport):
        with (
            outbox.transaction(),
            schemas.connect(settings.database_url.get_secret_value(), "consumer reconcile") as ledger,
            still_at_it("comparing"),
        ):
            schemas.check_revision(ledger, "consumer", settings.schema_name)
            now = store.now(outbox)
            report = reconciled(
                consumer, outbox, ledger, since=now - timedelta(days=days), now=now, grace=timedelta(seconds=grace),
                outbox_schema=relay_settings.schema_name, ledger_schema=settings.schema_name,
            )  # fmt: skip
        sys.stdout.writelines(f"{line}\n" for line in (_json(report) if as_json else _lines(report, consumer.name)))
        sys.stdout.flush()
        if repair and report.missing:
            stopping = Stop()
            stop_on_signals(stopping.set)
            steps = replay_positions(
                store, outbox, transport, relay_settings, report.missing.positions,
                consumer=consumer.name, events_per_second=rate, stopping=stopping,
            )  # fmt: skip
            done, published = False, 0
            try:
                for step in shown_steps(steps, "repair", len(report.missing), lambda step: step.events):
                    published = step.events
                done = not stopping.is_set()
            finally:
                typer.echo(
                    f"{published:,} published again for {consumer.name} alone" + ("" if done else "; run it again"),
                    err=True,
                )
    if report.missing or report.extra:
        raise typer.Exit(3)


@app.command()
def forget(
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="The consumer's name, as shown by `consumer doctor`.",
            autocompletion=completion.consumers,
        ),
    ],
    schema: Schema = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Deregister a decommissioned consumer so that it no longer blocks ledger cleanup.

    See ledger-keeps in `consumer doctor`. Its dead letters and waiting events remain, as do rows that other consumers
    need. Run `outbox drop-group` first, so that it does not block outbox cleanup either.

    Example: consumer forget reports
    """
    refuse_to_ask(as_json and not yes)
    if not (yes or confirmed(f"Let the ledger forget what consumer {name} alone needs?")):
        raise typer.Abort
    settings = _settings(schema)
    address = settings.database_url.get_secret_value()
    with schemas.connect(address, "consumer forget", autocommit=True) as connection:
        schemas.check_revision(connection, "consumer", settings.schema_name)
        gone, seen = Ledger(name, settings.schema_name).retention.deregister(connection, _GONE_SECONDS)
    if not gone and seen is not None:
        raise SettingsError(
            f"consumer {name!r} was here {format_duration(seen)} ago: it is not gone while it was seen within an hour"
        )
    if not gone:
        raise SettingsError(f"schema {settings.schema_name!r} remembers nothing for a consumer {name!r}")
    told = f"consumer {name} is forgotten: the ledger keeps nothing for it alone any longer"
    typer.echo(json.dumps({"consumer": name, "forgotten": True}) if as_json else told)


def _settings(schema: str | None, strict: bool = False, **overrides: Any) -> ConsumerSettings:
    warn_of_unknown_variables(ConsumerSettings, RelaySettings)
    overrides |= ({"schema_name": schema} if schema else {}) | ({"strict": True} if strict else {})
    return ConsumerSettings(**overrides)


def _lines(report: Report, name: str) -> Iterator[str]:
    yield f"{report.compared:,} events compared, {report.dead:,} of them put aside as dead letters"
    if report.waiting:
        yield f"{report.waiting:,} of them wait for another try, see: consumer waiting {name}"
    for what, found in (
        ("missing: not in the ledger", report.missing),
        ("late: not in the ledger yet", report.late),
        ("extra: not recorded in this outbox", report.extra),
    ):
        yield f"{len(found):,} {what}" + (":" if found else "")
        yield from (f"  {event_id}" for event_id in islice(found, 20))
        if len(found) > 20:
            yield f"  and {len(found) - 20:,} more"
    if report.older:
        yield f"{report.older:,} applied that are older than all that the outbox still has: not compared"


def _json(report: Report) -> Iterator[str]:
    """Stream the report as a JSON object with one ID per line, because the IDs may not fit in memory."""
    kinds = {"missing": report.missing, "late": report.late, "extra": report.extra}
    counts = {"compared": report.compared, "dead": report.dead, "waiting": report.waiting, "older": report.older} | {
        f"{kind}_count": len(kinds[kind]) for kind in kinds
    }
    yield "{"
    yield from (f'  "{name}": {number},' for name, number in counts.items())
    for number, (kind, found) in enumerate(kinds.items(), 1):
        yield f'  "{kind}": ['
        yield from (f'    "{event_id}"{"," * (n < len(found))}' for n, event_id in enumerate(found, 1))
        yield "  ]" + "," * (number < len(kinds))
    yield "}"


def _loaded(target: str) -> Consumer:
    """Call `load`. If the module raises, print the traceback without the command's own frames."""
    try:
        return load(target)
    except OutboxError:
        raise
    except Exception as error:
        shown = error.with_traceback(_from_the_module_on(error.__traceback__))
        print_exception(shown)
        module = target.partition(":")[0]
        raise SettingsError(f"cannot import {module!r}: {type(error).__name__}: {error}") from None


def _from_the_module_on(frames: TracebackType | None) -> TracebackType | None:
    """Skip the frames of this module and importlib. Return None if the target module failed to compile."""
    while frames is not None:
        name = frames.tb_frame.f_code.co_filename
        if name not in (__file__, importlib.__file__) and not name.startswith("<frozen importlib"):
            return frames
        frames = frames.tb_next
    return None


def _consumer_in(file: str) -> str:
    """Guess the variable name of a file's first Consumer without importing it."""
    with suppress(OSError, UnicodeDecodeError):
        if found := re.search(r"^(\w+)\b[^=\n]*=\s*Consumer\(", Path(file).read_text(), re.MULTILINE):
            return found[1]
    return "NAME"


def load(target: str) -> Consumer:
    """Import the Consumer named by ``module:name``, with the current directory on the import path.

    Raises:
        SettingsError: The Consumer was not found.
    """
    module_name, colon, name = target.partition(":")
    if module_name.endswith(".py") or "/" in module_name:
        dotted = module_name.removesuffix(".py").strip("./").replace("/", ".")
        meant = name or _consumer_in(module_name)
        raise WrongCommandLine(f"{module_name!r} is a file, a module is wanted: {dotted}:{meant}")
    if not colon or not module_name or not name or module_name.startswith("."):
        raise WrongCommandLine(f"{target!r} is not of the form module:name, as in myapp.handlers:wallet")
    if "" not in sys.path and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django"):
        import django

        django.setup()  # required before importing models
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name and (module_name + ".").startswith(error.name + "."):
            raise SettingsError(f"there is no module {module_name!r} (looked from {os.getcwd()!r} on)") from None
        raise
    found = getattr(module, name, None)
    if not isinstance(found, Consumer):
        # Include the path: an installed module, such as this package, may shadow the user's.
        raise SettingsError(
            f"{module_name} ({getattr(module, '__file__', None)}) has no Consumer {name!r}"
            + (f", it is a {type(found).__name__}" if found is not None else "")
            + "".join(f"; {other!r} is one" for other, it in vars(module).items() if isinstance(it, Consumer))
        )
    return found


in_order(app, "migrate run status waiting doctor reconcile forget roles")


def main() -> None:
    """Entry point."""
    run_app(app)


if __name__ == "__main__":
    main()
