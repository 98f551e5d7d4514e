"""The adapter of the suite `django_tasks`. Run as a module, it enqueues the given number of calls."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from functools import partial
from importlib import import_module

import django
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.peers import completions

_KIND, _NAME = os.environ["KIND"], os.environ["NAME"]
django.setup()


def complete(number: int) -> None:
    completions.complete(number)


if _KIND == "task":
    from consumer import Consumer

    app = Consumer(_NAME, queues=[_NAME], database="default")
    _enqueue = partial(app.task(transaction=os.environ["TRANSACTION"] == "True")(complete).enqueue, connection)
else:
    _framework = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
    complete = _framework.task(queue_name="default" if _KIND == "peer" else _NAME)(complete)
    _enqueue = complete.enqueue
    if _KIND == "backend":
        [app] = complete.get_backend().queue_consumers()


def publish(count: int) -> None:
    call_command("migrate", verbosity=0)
    with transaction.atomic():
        for number in range(count):
            _enqueue(number)
    connection.cursor().execute("ANALYZE")
    if _KIND != "peer":
        from outbox.relay import Relay
        from outbox.settings import RelaySettings

        with closing(Relay(RelaySettings())) as relay:
            while (counts := relay.run_once()).sealed or counts.behind:
                pass


if __name__ == "__main__":
    import_module("benchmarks.peers.with_django_tasks").publish(int(sys.argv[1]))  # a task needs an importable module
