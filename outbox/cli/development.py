"""The ``dev`` command. It runs consumers through the ``consumer`` command, because `outbox` never imports them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from outbox.cli.commands import signal_flag
from outbox.cli.options import consumer_schema_name
from outbox.cli.targets import split_target
from outbox.errors import SchemaError, SettingsError, TransportError
from outbox.text.extras import missing_extra
from outbox.text.formatting import one_line

if TYPE_CHECKING:
    from outbox.cli.children import ChildCommand
    from outbox.embedded import EmbeddedServer
    from outbox.postgres import schema as schemas

#: Default ports: stable across runs, and distinct from those of installed servers.
_POSTGRES_PORT, _VALKEY_PORT = 25432, 26379
#: Holds the URLs of the embedded servers while the command runs consumers.
_ENV_FILE: Final = Path(".outbox.env")


def dev(
    targets: Annotated[
        list[str] | None,
        typer.Argument(metavar="[MODULE:NAME]...", help="Consumers to run, e.g. myapp.handlers:wallet."),
    ] = None,
    data: Annotated[
        Path | None, typer.Option(help="Directory for persistent data. By default, data is deleted on exit.")
    ] = None,
    embedded: Annotated[
        bool, typer.Option("--embedded", help="Start both servers even if DATABASE_URL is set. Implied by --data.")
    ] = False,
    no_reload: Annotated[
        bool, typer.Option("--no-reload", help="Do not restart the consumers when a Python file changes.")
    ] = False,
) -> None:
    """Run local PostgreSQL and Valkey servers for development until Ctrl-C. Requires neither root nor Docker.

    Prints DATABASE_URL and REDIS_URL for use in other terminals. Requires the `embedded` extra.

    Given consumers, it also writes the URLs to .outbox.env, migrates, and runs a relay and the consumers, which reload
    if the `reload` extra is installed. If DATABASE_URL is then set, it migrates and uses that database, and REDIS_URL
    if that is set too. If the database was dropped and recreated, it takes over its earlier streams.

    Example: outbox dev --data ./servers

    Example: outbox dev myapp.handlers:wallet
    """
    from outbox.cli.children import wait_for_exit
    from outbox.embedded import EmbeddedServerError
    from outbox.settings.environment import is_address_set

    for target in targets or ():
        split_target(target)
    stopping = signal_flag()
    # A new database cannot adopt the streams of an existing Redis, so REDIS_URL counts only with DATABASE_URL.
    has_database = bool(targets) and not embedded and data is None and is_address_set("DATABASE_URL")
    external = [name for name in ("DATABASE_URL", "REDIS_URL") if has_database and is_address_set(name)]
    try:
        with ExitStack() as stack:
            servers, urls = _start_servers(stack, data, external)
            children = []
            if targets:
                _use_servers(urls, external)
                _migrate(is_external=has_database)
                take_over_dropped_database(is_embedded=not external)
                if urls:
                    stack.enter_context(_env_file(urls))
                children = [stack.enter_context(child) for child in _start_children(targets, reload=not no_reload)]
            else:
                _note("Paste these two lines into your other terminals.")
            if servers:
                what = "everything" if targets else "both servers"
                whose = "the embedded servers'" if targets else "their"
                keep = "" if external else " (use --data DIRECTORY to keep it)"
                then = f"keeps {whose} data in {data}" if data else f"deletes {whose} data{keep}"
                _note(f"Ctrl-C stops {what} and {then}.")
            restart = [server.start for server in servers]  # it does nothing while the server runs
            if code := wait_for_exit(children, stopping, restart):
                raise typer.Exit(code)
    except EmbeddedServerError as error:
        raise SettingsError(str(error)) from None


def _start_servers(
    stack: ExitStack, data: Path | None, external: Sequence[str]
) -> tuple[list[EmbeddedServer], dict[str, str]]:
    """Start the servers that are not external. Print their URLs, and return them by variable."""
    from outbox.embedded import PostgresServer, ValkeyServer, free_port

    def port_for(usual: int, folder: Path | None) -> int:
        if (port := free_port(usual, folder)) != usual:
            _note(f"Using port {port} because port {usual} was in use.")
        return port

    servers: list[EmbeddedServer] = []
    urls = {}
    if "DATABASE_URL" not in external:
        folder = data and data / "postgres"
        servers.append(postgres := stack.enter_context(PostgresServer(folder, port=port_for(_POSTGRES_PORT, folder))))
        urls["DATABASE_URL"] = _database_url(postgres.url)
    if "REDIS_URL" not in external:
        folder, settings = data and data / "valkey", {"appendonly": "yes", "maxmemory": "1gb"}
        valkey = stack.enter_context(ValkeyServer(folder, port=port_for(_VALKEY_PORT, folder), settings=settings))
        servers.append(valkey)
        urls["REDIS_URL"] = valkey.url
    typer.echo(_exports(urls), nl=False)
    return servers, urls


def _database_url(url: str) -> str:
    """Return a URL with which SQLAlchemy uses psycopg 3. Name the driver only if necessary: psql rejects that form."""
    from sqlalchemy import make_url  # the other commands start without SQLAlchemy

    if make_url(url).get_driver_name() == "psycopg":
        return url
    _note(f"DATABASE_URL names a driver, because SQLAlchemy 2.0 defaults to psycopg2. For psql, use {url}")
    return url.replace("postgresql:", "postgresql+psycopg:")


def _use_servers(urls: Mapping[str, str], external: Sequence[str]) -> None:
    """Point this process and its children at the embedded servers, and report which variables apply."""
    from outbox.settings.credentials import callback_variable
    from outbox.settings.environment import OVERRIDES, is_address_set

    if external:
        _note(f"Using {' and '.join(external)} from the environment. Add --embedded to use embedded servers instead.")
    for name, url in urls.items():
        if is_address_set(name):
            _note(f"Ignoring {name} from the environment: using the embedded server.")
        os.environ[name] = url
        for other in (f"{name}_FILE", OVERRIDES[name], callback_variable(name)):
            os.environ.pop(other, None)


def _migrate(*, is_external: bool) -> None:
    import psycopg

    from outbox.postgres import schema as schemas
    from outbox.settings import RelaySettings

    settings = RelaySettings()
    branches: dict[schemas.Branch, str] = {"outbox": settings.schema_name, "consumer": consumer_schema_name()}
    for branch, schema in branches.items():
        try:
            revision = schemas.upgrade(settings.database_url.get_secret_value(), branch, schema=schema)
        except Exception as error:
            cause = getattr(error, "orig", None) or error  # unwrap SQLAlchemy's driver error
            if is_external and isinstance(cause, psycopg.OperationalError):
                raise SettingsError(
                    f"cannot migrate DATABASE_URL: {one_line(cause)}; start that server, or add --embedded"
                ) from None
            raise
        _note(f"{branch} tables in schema {schema} are at revision {revision}")


def take_over_dropped_database(queues: Sequence[str] = (), *, is_embedded: bool = False) -> None:
    """Run `inherit_streams`. Call it before starting a consumer, which could take another database's jobs."""
    import psycopg

    from outbox.operations.admin import inherit_streams
    from outbox.settings import RelaySettings

    with suppress(psycopg.OperationalError, SchemaError, TransportError):  # the relay waits, or reports the error
        if streams := inherit_streams(RelaySettings(), queues, is_embedded=is_embedded):
            _note(f"The database was recreated, so it has taken over its earlier streams: {', '.join(streams)}")


@contextmanager
def _env_file(urls: Mapping[str, str]) -> Iterator[None]:
    """Keep the URLs in a file that shells and dotenv parsers both accept. Embedded servers have no passwords."""
    text = _exports(urls)
    try:
        _ENV_FILE.write_text(text)
    except OSError as error:
        _note(f"Cannot write {_ENV_FILE} ({error.strerror}). Paste the export lines into your other terminals.")
    else:
        _note(f"In your other terminals, run: . ./{_ENV_FILE}")
    try:
        yield
    finally:
        with suppress(OSError):
            if _ENV_FILE.read_text() == text:  # another `outbox dev` may have replaced it
                _ENV_FILE.unlink()


def _start_children(targets: Sequence[str], *, reload: bool) -> Iterator[ChildCommand]:
    from outbox.cli.children import ChildCommand, start_relay

    if reload and find_spec("watchfiles") is None:
        reload = False
        _note(missing_extra("Restarting consumers when a file changes", "reload"))
    yield start_relay()
    yield ChildCommand("consumer", "run", *targets, *(["--reload"] if reload else []))


def _exports(urls: Mapping[str, str]) -> str:
    return "".join(f"export {name}={url}\n" for name, url in urls.items())


def _note(text: str) -> None:
    typer.echo(text, err=True)
