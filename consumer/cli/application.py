"""Assemble the ``consumer`` command from its command groups."""

from collections.abc import Callable, Sequence

import typer

from consumer.cli import dead_letters, jobs, monitoring, recovery, services, setup
from outbox.cli.commands import Version, run_app

app = typer.Typer(
    name="consumer",
    help="Idempotent consumer: every event takes effect exactly once.\n\nSet DATABASE_URL for PostgreSQL and"
    " REDIS_URL for Redis (or Valkey). Other settings are CONSUMER_… environment variables; see "
    "docs/reference/settings.md.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)


@app.callback()
def _options(version: Version = False) -> None:
    pass


#: Sections of ``--help``, in display order.
_GROUPS: dict[str, Sequence[Callable[..., None]]] = {
    "Setup": [setup.migrate, setup.roles],
    "Services": [services.run],
    "Monitoring": [monitoring.status, monitoring.waiting, monitoring.doctor],
    "Recovery": [recovery.reconcile, recovery.forget],
}
for _title, _commands in _GROUPS.items():
    for _command in _commands:
        app.command(rich_help_panel=_title)(_command)
for _group in (dead_letters.app, jobs.app):
    app.add_typer(_group, rich_help_panel="Dead letters and jobs")


def main() -> None:
    """Entry point."""
    run_app(app)
