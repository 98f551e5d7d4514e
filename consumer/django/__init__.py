"""The Django app. See docs/how-to/django.md.

- `apps`, `checks`: the app's startup, the migration of the outbox and consumer tables, and the system checks.
- `configuration`: the ``OUTBOX`` setting.
- `site_consumers`, `discovery`: the consumers that ``manage.py outbox_worker`` runs. The commands are in `management`.
- `backend`, `options`: enqueueing the tasks of ``django.tasks``, through `framework`.
- `execution`, `calls`: running them.
- `results`, `models`, `migrations`: the tasks' results.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

__all__: list[str] = []  # `import *` must work without a task framework

if TYPE_CHECKING:
    from consumer.django.backend import TaskBackend as TaskBackend
else:

    def __getattr__(name: str) -> object:
        """Import on first use: a project may have no task framework."""
        if name == "TaskBackend":
            from consumer.django.backend import TaskBackend

            return TaskBackend
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
