"""The commands ``relay`` and ``dashboard``."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from outbox.cli.commands import (
    LogLevel,
    StrictStart,
    create_metrics,
    service_lifecycle,
    tune_gc,
    warn_of_unknown_variables,
)
from outbox.cli.options import RelayLogFormat, Schema, consumer_schema_name, relay_settings
from outbox.loggers import Logger
from outbox.telemetry.logs import LogFormat, configure_logging


def relay(
    schema: Schema = None,
    strict: StrictStart = False,
    log_level: LogLevel = "info",
    log_format: RelayLogFormat = LogFormat.TEXT,
) -> None:
    """Publish the outbox to Redis until SIGTERM or Ctrl-C. Several relays may run; one is active at a time.

    Exit code 78: with --strict, the startup checks found a dangerous condition.

    Example: outbox relay --log-format json
    """
    from outbox.cli.children import relay_heartbeat_memory
    from outbox.doctor import examine
    from outbox.extension import consumer_extension
    from outbox.relay import Relay
    from outbox.telemetry.endpoint import monitored
    from outbox.telemetry.health import Health

    tune_gc()  # again, after the imports
    configure_logging(log_level, log_format)
    settings = relay_settings(schema, strict)
    consumer_extension()  # import it here, before the startup check and metrics threads need it
    metrics = create_metrics(settings, consumer_schema_name())
    running = Relay(settings, observer=metrics)
    if memory := relay_heartbeat_memory():
        running.heartbeats["relay"].share(memory)
    with (
        monitored(settings, Health(running.heartbeats, settings.standstill_seconds), metrics),
        service_lifecycle(
            running.stop, lambda: examine(settings, None, consumer_schema_name()), strict=settings.strict
        ),
    ):
        Logger("outbox").info("relay started", extra={"action": "relay_started"})
        running.run()
    Logger("outbox").info("relay stopped", extra={"action": "relay_stopped"})


def dashboard(
    host: Annotated[
        str | None, typer.Option(help="Listen address; default: OUTBOX_DASHBOARD_HOST, else 127.0.0.1.")
    ] = None,
    port: Annotated[
        int | None, typer.Option(help="Port, or 0 for any free port; default: OUTBOX_DASHBOARD_PORT, else 8650.")
    ] = None,
    read_only: Annotated[
        bool,
        typer.Option("--read-only", help="Reject all changes. See OUTBOX_DASHBOARD_READ_ONLY."),
    ] = False,
    hide_payloads: Annotated[
        bool,
        typer.Option("--hide-payloads", help="Show no payloads or error messages. See OUTBOX_DASHBOARD_HIDE_PAYLOADS."),
    ] = False,
    schema: Schema = None,
    log_level: LogLevel = "info",
    log_format: RelayLogFormat = LogFormat.TEXT,
) -> None:
    """Serve the web dashboard until SIGTERM or Ctrl-C: problems, workers, schedules, jobs and dead letters.

    Log in with OUTBOX_DASHBOARD_TOKEN (at least 16 characters). If it is unset, a token is generated and a login URL is
    printed. The dashboard listens on localhost unless --host is given. It does not support TLS: for remote access, use
    an HTTPS proxy and set OUTBOX_DASHBOARD_URL to the proxy's URL.

    Requires the `dashboard` extra.

    Example: outbox dashboard --port 9000 --read-only
    """
    from outbox.extension import consumer_extension
    from outbox.settings import DashboardSettings

    serve = consumer_extension().load_dashboard()
    configure_logging(log_level, log_format)
    warn_of_unknown_variables(DashboardSettings)
    given = {
        "schema_name": schema,
        "dashboard_host": host,
        "dashboard_port": port,
        "dashboard_read_only": read_only or None,
        "dashboard_hide_payloads": hide_payloads or None,
    }
    options: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    serve(DashboardSettings(**options), consumer_schema_name())
