"""Code shared by both CLIs: options, signals, prompts, progress, errors and exit codes."""

from __future__ import annotations

import atexit
import errno
import gc
import importlib.metadata
import importlib.util
import inspect
import json
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from outbox import clock
from outbox.cli.option_values import duration_parser, split_roles
from outbox.cli.other_program import Program
from outbox.errors import NotStarted, OutboxError, SettingsError, TransportUnavailable
from outbox.loggers import Logger
from outbox.settings import check_schema
from outbox.settings.env_file import load_environment
from outbox.telemetry.logs import print_error, print_exception, redact_standard_error
from outbox.text.counts import format_count
from outbox.text.formatting import one_line
from outbox.text.redaction import redact

if TYPE_CHECKING:
    from outbox.doctor import Finding
    from outbox.metrics import Metrics
    from outbox.postgres import schema as schemas
    from outbox.postgres.roles import Role
    from outbox.retry import Stop
    from outbox.settings import Settings
    from outbox.store import Connection

_log = Logger("outbox")
#: Interval between progress lines.
_LINE_SECONDS = 10.0
_Step = TypeVar("_Step")


def _print_version(wanted: bool) -> None:
    if wanted:
        try:
            typer.echo(f"outbox-consumer {importlib.metadata.version('outbox-consumer')}")
        except importlib.metadata.PackageNotFoundError:
            typer.echo("outbox-consumer, not installed")
        raise typer.Exit


def _load_env_files(files: list[Path] | None) -> list[Path]:
    load_environment(files or ())
    return files or []  # Typer 0.16 requires a list


Version = Annotated[
    bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
]
EnvFiles = Annotated[
    list[Path] | None,
    typer.Option(
        "--env-file",
        metavar="FILE",
        callback=_load_env_files,
        help="Read variables that are not already set from this file. Repeatable; may also follow the command.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print a JSON list instead.")]
Strict = Annotated[bool, typer.Option("--strict", help="Exit code 3 when there are warnings and no errors.")]
Everything = Annotated[bool, typer.Option("--all", help="Also print the checks that passed.")]
Prefix = Annotated[str, typer.Option("--prefix", help="Prefix for user names, which are server-wide.")]
RolePrefix = Annotated[
    str | None, typer.Option("--prefix", help="Prefix for role names, which are server-wide. Default: `outbox`.")
]
KeepRoles = Annotated[
    list[str] | None,
    typer.Option(
        "--keep",
        metavar="ROLES",
        callback=split_roles,
        help="Keep or restore the access that default privileges give these roles, e.g. app,reports (may be repeated). "
        "Later migrations remember the choice.",
    ),
]
RevokeRoles = Annotated[
    list[str] | None,
    typer.Option(
        "--revoke",
        metavar="ROLES",
        callback=split_roles,
        help="Revoke these roles' access even if they have a login or were kept (may be repeated).",
    ),
]
StrictStart = Annotated[
    bool,
    typer.Option(
        "--strict",
        help="Refuse to start on a dangerous `doctor` finding instead of warning. See OUTBOX_STRICT and "
        "CONSUMER_STRICT.",
    ),
]
TransactionSeconds = Annotated[
    float,
    typer.Option(
        "--transaction-seconds",
        parser=duration_parser("seconds", 0),
        metavar="DURATION",
        help="Warn about transactions open longer than this: seconds, or a duration such as 10m.",
    ),
]
Rate = Annotated[float, typer.Option("--rate", min=0, help="Maximum events per second; 0 for no limit.")]
LogLevel = Annotated[str, typer.Option("--log-level", help="debug, info, warning or error.")]


def create_app(name: str, help: str, sections: Mapping[str, Sequence[Callable[..., None]]]) -> typer.Typer:
    """Return the ``outbox`` or ``consumer`` program. `sections` has its commands by ``--help`` title, in order."""
    app = typer.Typer(name=name, cls=Program, help=help, no_args_is_help=True, pretty_exceptions_enable=False)

    @app.callback()
    def _options(version: Version = False, env_file: EnvFiles = None) -> None:
        pass

    for title, commands in sections.items():
        for command in commands:
            app.command(rich_help_panel=title)(command)
    return app


def create_metrics(settings: Settings, consumer_schema: str | None = None) -> Metrics | None:
    """Return the observer for ``/metrics``, or None without an HTTP port or the `metrics` extra."""
    if settings.http_port is None or importlib.util.find_spec("prometheus_client") is None:
        return None
    from outbox.metrics import Metrics

    return Metrics(settings, consumer_schema=consumer_schema)


class WrongCommandLine(SettingsError):
    """An argument or option is invalid or requires another. Exit code 2, as for unknown options."""


def reject_json_prompt(needs_prompt: bool) -> None:
    """Reject a command that would have to prompt while printing JSON.

    Raises:
        WrongCommandLine: `needs_prompt` is true.
    """
    if needs_prompt:
        raise WrongCommandLine(
            "--json: cannot prompt for confirmation; add --yes, or --dry-run if the command supports it"
        )


def confirmed(question: str) -> bool:
    """Prompt for confirmation. Without a terminal, suggest ``--yes`` and return False.

    Raises:
        typer.Abort: The user declined.
    """
    if sys.stdin.isatty():
        return typer.confirm(question, abort=True)
    typer.echo("no changes made; add --yes to proceed")
    return False


def confirm_or_abort(question: str, *, yes: bool, as_json: bool) -> None:
    """Abort the command unless it has ``--yes`` or is `confirmed`. See also `reject_json_prompt`."""
    reject_json_prompt(as_json and not yes)
    if not (yes or confirmed(question)):
        raise typer.Abort


@contextmanager
def report_elapsed(what: str) -> Iterator[None]:
    """Periodically print the elapsed time to standard error while the block runs."""
    started_at, done = clock.monotonic(), threading.Event()

    def print_elapsed() -> None:
        while not done.wait(_LINE_SECONDS / 2):
            typer.echo(f"{what} ({clock.monotonic() - started_at:.0f} s elapsed) …", err=True)

    threading.Thread(target=print_elapsed, daemon=True).start()
    try:
        yield
    finally:
        done.set()


def with_progress(
    steps: Iterable[_Step],
    label: str,
    total: int,
    done: Callable[[_Step], int],
    where: Callable[[_Step], str] = lambda _: "",
) -> Iterator[_Step]:
    """Yield the steps with progress on standard error: a bar on a terminal, otherwise a line every ten seconds.

    Args:
        done: Returns the cumulative count completed after a step.
        where: Returns a suffix for the line, such as the resume position.
    """
    if total and sys.stderr.isatty():
        before = 0
        with typer.progressbar(length=total, label=label, file=sys.stderr) as bar:
            for step in steps:
                bar.update(done(step) - before)
                before = done(step)
                yield step
        return
    due = clock.monotonic() + _LINE_SECONDS
    for step in steps:
        if clock.monotonic() >= due:
            due = clock.monotonic() + _LINE_SECONDS
            typer.echo(f"{label}: {done(step):,} of {total:,}{where(step)}", err=True)
        yield step


def warn_of_unknown_variables(*read: type[Settings]) -> None:
    """Warn about `outbox.settings.unknown_variables`, on standard error if logging is not configured."""
    from outbox.settings import unknown_variables

    for name, suggestion in unknown_variables(*read).items():
        _log.warning(
            "unknown environment variable %s%s",
            name,
            f"; did you mean {suggestion}?" if suggestion else "",
            extra={"action": "unknown_variable", "variable": name},
        )


def run_migrate(
    branch: schemas.Branch,
    roles: Mapping[str, Role],
    option: str | None,
    sql: bool,
    as_json: bool,
    keep: Sequence[str],
    revoke: Sequence[str],
) -> None:
    """Run ``outbox migrate`` or ``consumer migrate``, and warn about default privileges.

    Args:
        option: The value of ``--schema``.
    """
    from outbox.doctor import check_grants
    from outbox.postgres import connections, search_path
    from outbox.postgres import schema as schemas
    from outbox.postgres.closing import Choices
    from outbox.settings import database_url_from_environment

    choices = Choices(keep, revoke)
    configured = option or os.environ.get(f"{branch.upper()}_SCHEMA")
    schema = check_schema(configured or "public")
    if sql:
        sys.stdout.write(schemas.upgrade_sql(branch, schema=schema, choices=choices))
        return
    with report_elapsed("migrating"):
        url = database_url_from_environment()
        if not configured:
            with connections.connect(url, f"{branch} migrate", autocommit=True) as connection:
                search_path.refuse_ambiguous(search_path.current_schema(connection), branch)
        revision = schemas.upgrade(url, branch, schema=schema, choices=choices)
        with connections.connect(url, f"{branch} migrate", autocommit=True) as connection:
            findings = list(check_grants(connection, branch, schema, roles))
            if branch == "outbox":
                findings += _maintain_recorded_tables(connection, schema)
    for finding in findings:
        if finding.level != "ok":
            typer.echo(f"warning: {finding.what}\n  -> {finding.do}", err=True)
    message = f"{branch} tables in schema {schema} are at revision {revision}"
    typer.echo(json.dumps({"tables": branch, "schema": schema, "revision": revision}) if as_json else message)


def _maintain_recorded_tables(connection: Connection, schema: str) -> Iterator[Finding]:
    """Maintain the recorded tables, and report the remaining problems, except those that depend on consumers."""
    from outbox.diagnostics.findings import warning
    from outbox.diagnostics.judge.tables import table_problems
    from outbox.store.recorded_tables import recorded_tables
    from outbox.store.recording_maintenance import RecordingMaintenance

    for topic in RecordingMaintenance(schema).maintain_all(connection):
        yield warning(
            "table-unrecorded",
            f"the table of topic {topic} was not maintained, because it is locked or the database is read-only",
            "A relay maintains it later, or you can run `outbox migrate` again.",
        )
    yield from table_problems(recorded_tables(connection, schema), read_topics=())


_LEVEL_LABELS = {"error": "FAIL", "warning": "warn", "ok": "ok"}


def report(findings: Sequence[Finding], *, as_json: bool, strict: bool, everything: bool, note: str = "") -> None:
    """Print doctor findings, most severe first, and exit with the corresponding code.

    Args:
        everything: Also print the checks that passed. JSON output always includes them.
        note: A line to print before the totals. JSON output omits it.
    """
    findings = [replace(finding, what=redact(finding.what)) for finding in findings]
    counts = Counter(finding.level for finding in findings)
    if as_json:
        typer.echo(json.dumps([asdict(finding) for finding in findings], indent=2))
    else:
        shown = [finding for finding in findings if everything or finding.level != "ok"]
        for finding in sorted(shown, key=lambda finding: list(_LEVEL_LABELS).index(finding.level)):
            typer.echo(f"{_LEVEL_LABELS[finding.level]:4}  {finding.code}: {finding.what}")
            if finding.do:
                typer.echo(f"      -> {finding.do}")
        if note:
            typer.echo(note)
        typer.echo(
            f"{format_count(counts['error'], 'error')}, {format_count(counts['warning'], 'warning')}, {counts['ok']} "
            "ok" + ("" if everything else " (--all shows them)")
        )
    raise SystemExit(1 if counts["error"] else 3 if strict and counts["warning"] else 0)


def stop_on_signals(stop: Callable[[], None]) -> None:
    """Call `stop` on each SIGTERM and on the first SIGINT. A second SIGINT ends the process.

    A repeated SIGTERM is no demand to exit: a platform may send several, and a parent command passes on its own.
    """

    def exit_now(number: int, _frame: object) -> None:
        os._exit(128 + number)

    def interrupt(_number: int, _frame: object) -> None:
        # The default action also works while C code runs, but the kernel omits it for a container's PID 1.
        signal.signal(signal.SIGINT, exit_now if os.getpid() == 1 else signal.SIG_DFL)
        stop()

    signal.signal(signal.SIGTERM, lambda _number, _frame: stop())
    signal.signal(signal.SIGINT, interrupt)


def signal_flag() -> Stop:
    """Return a flag that the first SIGTERM or SIGINT sets. See `stop_on_signals`."""
    from outbox.retry import Stop

    stopping = Stop()
    stop_on_signals(stopping.set)
    return stopping


def preflight_exit_code(check: Callable[[], list[Finding]], *, strict: bool) -> int:
    """Run the `outbox.doctor.preflight` checks in a dedicated process and return its exit code."""
    from outbox.doctor.preflight import examine as examine_at_start
    from outbox.retry import Stop

    try:
        examine_at_start(check, strict=strict, stopping=Stop())
    except NotStarted as error:
        print_error(str(error))
        return os.EX_CONFIG
    return 0


@contextmanager
def service_lifecycle(stop: Callable[[], None], check: Callable[[], list[Finding]], *, strict: bool) -> Iterator[None]:
    """Wrap a long-running command with signal handling and the `outbox.doctor.preflight` checks."""
    from outbox.doctor.preflight import startup_checks
    from outbox.retry import Stop

    stopping = Stop()

    def both() -> None:
        stopping.set()
        stop()

    stop_on_signals(both)
    with startup_checks(check, strict=strict, stopping=stopping):
        yield


def tune_gc() -> None:
    """Reduce garbage collection overhead.

    Freezing the objects loaded so far saves a 0.2 s scan at exit. The default threshold of 700 allocations would
    trigger a collection about every 100 events.
    """
    gc.freeze()
    atexit.register(gc.freeze)  # for the modules that the command imports
    gc.set_threshold(10_000)


def run_app(application: typer.Typer) -> None:
    """Run a command, redacting passwords from any error.

    Outbox, database and disk-full errors print one line with a remedy to standard error. The exit code is 1, or 2 for a
    usage error, or 78 if strict startup checks failed.
    """
    tune_gc()
    unwrap_help(application)
    redact_standard_error()
    try:
        application(_env_files_first(sys.argv[1:]))
    except Exception as error:
        import psycopg

        from outbox.postgres.row_security import refusal_in

        sqlalchemy = sys.modules.get("sqlalchemy.exc")  # already imported if it raised the error
        databases = (psycopg.Error, sqlalchemy.SQLAlchemyError) if sqlalchemy else (psycopg.Error,)
        expected = isinstance(error, (OutboxError, *databases))
        if not expected and getattr(error, "errno", None) not in (errno.ENOSPC, errno.EDQUOT):
            print_exception(error)
            raise SystemExit(1) from None
        cause = getattr(error, "orig", None) or error  # unwrap SQLAlchemy's driver error
        message = refusal_in(cause) or one_line(cause)
        print_error(message.removesuffix(".") + remedy if (remedy := _remedy(cause)) else message)
        _discard_unwritable_output()
        codes: dict[type[Exception], int] = {NotStarted: os.EX_CONFIG, WrongCommandLine: 2}
        raise SystemExit(codes.get(type(error), 1)) from None


def _discard_unwritable_output() -> None:
    """Close standard output if it cannot be flushed. Otherwise Python would retry at exit and use exit code 120."""
    try:
        sys.stdout.flush()
    except OSError:
        with suppress(OSError):
            sys.stdout.close()


def _env_files_first(arguments: Sequence[str]) -> list[str]:
    """Move ``--env-file`` before the command, whose options read their defaults from the environment."""
    first, others, remaining = list[str](), list[str](), iter(arguments)
    for argument in remaining:
        if argument == "--":
            others += [argument, *remaining]
        elif argument == "--env-file" and (file := next(remaining, None)) is not None:
            first += [argument, file]
        else:
            (first if argument.startswith("--env-file=") else others).append(argument)
    return first + others


def _remedy(error: BaseException) -> str:
    """Return a remedy to append to a server or driver error message."""
    import psycopg

    if isinstance(error, psycopg.OperationalError) and error.sqlstate is None:  # the connection failed or was lost
        return "; check that PostgreSQL is running, and the host, role, password and database in DATABASE_URL"
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return "; the role in DATABASE_URL lacks this privilege; see `outbox roles` and `consumer roles`"
    if isinstance(error, TransportUnavailable):
        return "; check that Redis is running and REDIS_URL is correct"
    return ""


def unwrap_help(application: typer.Typer) -> None:
    """Unwrap help paragraphs, because typer preserves a docstring's line breaks."""
    for command in application.registered_commands:
        paragraphs = (command.help or inspect.getdoc(command.callback) or "").split("\n\n")
        command.help = "\n\n".join(" ".join(each.split()) for each in paragraphs)
    for group in application.registered_groups:
        if group.typer_instance:
            unwrap_help(group.typer_instance)
