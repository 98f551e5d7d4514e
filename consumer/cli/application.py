"""Assemble the ``consumer`` command from its command groups."""

from consumer.cli import (
    cloning,
    dead_letters,
    gaps,
    jobs,
    monitoring,
    pauses,
    recovery,
    resync,
    services,
    setup,
    waiting,
)
from outbox.cli.commands import create_app

app = create_app(
    name="consumer",
    help="Idempotent consumer: every event takes effect exactly once.\n\nSet DATABASE_URL for PostgreSQL and"
    " REDIS_URL for Redis (or Valkey). Other settings are CONSUMER_… environment variables; see "
    '"Settings" in the manual. '
    "The manual is the docs directory of the project's repository.",
    sections={
        "Setup": (setup.migrate, setup.roles),
        "Services": (services.run, cloning.clone),
        "Control": (pauses.pause, pauses.resume, waiting.retry, waiting.give_up),
        "Monitoring": (monitoring.status, waiting.waiting, monitoring.doctor),
        "Recovery": (resync.resync, recovery.reconcile, recovery.adopt, recovery.forget),
    },
)
app.add_typer(gaps.app, rich_help_panel="Recovery")
for _group in (dead_letters.app, jobs.app):
    app.add_typer(_group, rich_help_panel="Dead letters and jobs")
