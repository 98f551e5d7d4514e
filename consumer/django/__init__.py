"""The Django app. See docs/how-to/django.md.

- `apps`, `checks`: the app's startup, the migration of the outbox and consumer tables, and the system checks.
- `configuration`: the ``OUTBOX`` setting.
- `site_consumers`, `discovery`: the consumers that ``manage.py outbox_worker`` runs. The commands are in `management`.
- `backend`, `options`: enqueueing the tasks of ``django.tasks``, through `framework`.
- `execution`, `calls`: running them.
- `results`, `models`, `migrations`: the tasks' results.
- `orm`: `orm_on`, which does not need the app.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

__all__ = ["orm_on"]  # `import *` must work without a task framework

if TYPE_CHECKING:
    from consumer.django.backend import TaskBackend as TaskBackend
    from consumer.django.orm import orm_on
else:

    def __getattr__(name: str) -> object:
        """Import on first use: a project may have no task framework, and web processes need no `orm_on`."""
        if name == "TaskBackend":
            from consumer.django.backend import TaskBackend

            return TaskBackend
        if name == "orm_on":
            from consumer.django.orm import orm_on

            return orm_on
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
