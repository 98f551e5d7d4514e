"""Assemble the ``outbox`` command from its command groups."""

from outbox.cli import asyncapi, development, monitoring, record_rows, recovery, services, setup, trace
from outbox.cli.commands import create_app, run_app

app = create_app(
    name="outbox",
    help="Transactional outbox: producer and relay commands.\n\n"
    "Set DATABASE_URL and REDIS_URL to connect to PostgreSQL and Redis (or Valkey). Configure the relay with "
    'OUTBOX_… environment variables; see "Settings" in the manual. '
    "The manual is the docs directory of the project's repository.",
    sections={
        "Setup": (development.dev, setup.migrate, setup.roles, setup.acl, record_rows.record_rows, asyncapi.asyncapi),
        "Services": (services.relay, services.dashboard),
        "Monitoring": (monitoring.status, monitoring.top, monitoring.queues, trace.trace, monitoring.doctor),
        "Recovery": (recovery.replay, recovery.drop_group, recovery.retire, recovery.new_epoch),
    },
)


def main() -> None:
    """Entry point."""
    run_app(app)
