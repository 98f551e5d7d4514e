"""A Django task that does nothing, against ``@consumer.task`` and django-tasks' database backend. Requires Linux.

One worker runs one task at a time from a backlog. Django has its default settings, so connections are not persistent.
"""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.backlog import Variant, measure_all
from benchmarks.measure import Bench
from benchmarks.peers.environments import Library

_ADAPTER = "with_django_tasks"
_SETTINGS = {"DJANGO_SETTINGS_MODULE": "benchmarks.peers.django_settings", "HANDLER": "fast"}


def _ours(group: str, name: str, kind: str, count: int, role: str = "") -> Variant:
    command = f"python3 -m consumer run benchmarks.peers.{_ADAPTER}:app --log-level warning"
    environment = _SETTINGS | {"KIND": kind, "TRANSACTION": str(group == "in a transaction")}
    return Variant(f"{group}: {name}", Library(_ADAPTER), command, 1, count, environment, role)


OURS = (
    _ours("in a transaction", "@consumer.task", "task", 10_000, "baseline"),
    _ours("in a transaction", "TaskBackend", "backend", 10_000),
    _ours("without a transaction", "@consumer.task", "task", 2000, "baseline"),
    _ours("without a transaction", "TaskBackend", "backend", 2000),
)
PEER = Variant(
    "without a transaction: django-tasks-db",
    Library(_ADAPTER, ("django-tasks-db[compat]==0.13.0", "psycopg[binary]")),
    "python3 -m django db_worker --no-reload --no-startup-delay --verbosity 0",
    1,
    1000,
    _SETTINGS | {"KIND": "peer"},
    "peer",
)


def run(bench: Bench, variants: Sequence[Variant] = (*OURS, PEER)) -> None:
    """Measure one round."""
    measure_all(bench, variants)
