"""Assemble the ``outbox`` command from its command groups."""

from collections.abc import Callable

import typer

from outbox.cli import development, monitoring, record_rows, recovery, services, setup, trace
from outbox.cli.commands import EnvFiles, Version, run_app
from outbox.cli.other_program import Program

app = typer.Typer(
    name="outbox",
    cls=Program,
    help="Transactional outbox: producer and relay commands.\n\n"
    "Set DATABASE_URL and REDIS_URL to connect to PostgreSQL and Redis (or Valkey). Configure the relay with "
    "OUTBOX_… environment variables; see docs/reference/settings.md.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)


@app.callback()
def _options(version: Version = False, env_file: EnvFiles = None) -> None:
    pass


#: Sections of ``--help``, in display order.
_GROUPS: dict[str, list[Callable[..., None]]] = {
    "Setup": [development.dev, setup.migrate, setup.roles, setup.acl, record_rows.record_rows],
    "Services": [services.relay, services.dashboard],
    "Monitoring": [monitoring.status, monitoring.top, monitoring.queues, trace.trace, monitoring.doctor],
    "Recovery": [recovery.replay, recovery.drop_group, recovery.retire, recovery.new_epoch],
}
for _title, _commands in _GROUPS.items():
    for _command in _commands:
        app.command(_command.__name__.replace("_", "-"), rich_help_panel=_title)(_command)


def main() -> None:
    """Entry point."""
    run_app(app)
