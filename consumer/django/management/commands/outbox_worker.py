"""``manage.py outbox_worker``."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from typing import Any

from django.conf import settings
from django.core.management import BaseCommand, CommandError, CommandParser
from django.db import connections

from consumer.django import configuration
from consumer.django.management.forwarding import as_command_error
from outbox.cli.children import ChildCommand, start_relay, wait_for_exit
from outbox.cli.commands import signal_flag
from outbox.cli.development import take_over_dropped_database
from outbox.settings.environment import is_address_set
from outbox.settings.values import clean
from outbox.telemetry.logs import LogFormat, install_console_handler


class Command(BaseCommand):
    help = (
        "Runs a relay, the tasks, and the consumers in each app's consumers.py, handlers.py and tasks.py, until "
        "SIGTERM or Ctrl-C. Any number of instances can run."
    )
    requires_migrations_checks = True

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("names", nargs="*", metavar="NAME", help="Run only these consumers, e.g. tasks.default.")
        parser.add_argument("--processes", type=int, help="Number of consumer processes.")
        parser.add_argument("--concurrency", type=int, help="Handlers at once, per process and consumer.")
        parser.add_argument("--reload", action="store_true", help="Restart the consumers when a Python file changes.")

    @as_command_error()
    def handle(self, *_: str, names: list[str], **options: Any) -> None:
        os.environ.update(configuration.command_environment())
        if clean(os.environ.get("CONSUMER_LOG_FORMAT", "")) == LogFormat.JSON:
            install_console_handler(LogFormat.JSON)
        targets = self._targets(names)
        flags = [f"--{name}={options[name]}" for name in ("processes", "concurrency") if options[name] is not None]
        flags += ["--reload"] if options["reload"] else []
        if not is_address_set("REDIS_URL"):
            raise CommandError(
                'Set the Redis server in settings.py: OUTBOX = {"REDIS_URL": "redis://localhost:6379/0"}'
            )
        if settings.DEBUG:
            self._take_over_dropped_database()
        connections.close_all()
        stopping = signal_flag()
        with ExitStack() as stack:
            children = [stack.enter_context(start_relay())]
            if targets:
                children.append(stack.enter_context(ChildCommand("consumer", "run", *flags, *targets)))
            if code := wait_for_exit(children, stopping):
                sys.exit(code)
            self.stdout.write("Stopping when the running handlers finish. Press Ctrl-C again to stop now.")
            self.stdout.flush()

    def _take_over_dropped_database(self) -> None:
        from consumer.django.site_consumers import by_name

        # The queues of other consumers may belong to another service's outbox.
        queues = [each.topics[0] for name, each in by_name.items() if name.startswith("tasks.") and each.has_queues]
        take_over_dropped_database(queues)

    def _targets(self, names: list[str]) -> list[str]:
        from consumer.django.site_consumers import by_name

        found = ", ".join(by_name) or "none"
        if unknown := [name for name in names if name not in by_name]:
            raise CommandError(f"There is no consumer {unknown[0]!r}. Found: {found}")
        self.stdout.write(f"Running a relay. Consumers: {', '.join(names) or found}")
        self.stdout.flush()
        return [f"consumer.django.discovery:{name}" for name in names or by_name]
