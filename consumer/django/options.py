"""The ``OPTIONS`` of `TaskBackend`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from consumer.django.results import declared_task
from consumer.handlers import Retry
from outbox.errors import SettingsError

#: Keyword arguments of `consumer.Consumer.job`.
JobOptions = dict[str, Any]

_DEFAULTS: Mapping[str, Any] = {"RETRY": {}, "TIMEOUT_SECONDS": None}
#: Neither default is safe: one repeats a task's commits, and the other undoes its record of the mail that it has sent.
_STATE_TRANSACTION = (
    'the OPTIONS of TaskBackend must state whether tasks run in a transaction. Add "TRANSACTION": False to make each '
    'write permanent at once, as other backends do, or "TRANSACTION": True to roll back the writes of a failed '
    "attempt, including its record of any mail that it has sent"
)


def parse_options(options: Mapping[str, Any]) -> tuple[JobOptions, dict[str, JobOptions]]:
    """Return the options of all tasks, and those of the tasks that have their own, by import path.

    Raises:
        SettingsError: An option is unknown or invalid, or ``TRANSACTION`` is missing.
    """
    _check_keys("OPTIONS", options, "TASKS")
    if "TRANSACTION" not in options:
        raise SettingsError(_STATE_TRANSACTION)
    default, tasks = {**_DEFAULTS, **options}, options.get("TASKS", {})
    if not isinstance(tasks, Mapping):
        raise SettingsError("OPTIONS['TASKS'] must be a dictionary from each task's import path to its options")
    for path, own in tasks.items():
        _check_keys(f"OPTIONS['TASKS'][{path!r}]", own)
    return _job_options(default), {path: _job_options({**default, **own}) for path, own in tasks.items()}


def check_paths(options: Mapping[str, Any]) -> None:
    """Raise SettingsError unless each key of ``TASKS`` is a task's path, since any other would have no effect."""
    for path in options.get("TASKS", {}):
        try:
            actual = declared_task(path).module_path
        except Exception as error:
            raise SettingsError(f"OPTIONS['TASKS'] has {path!r}, which is not a task: {error}") from None
        if actual != path:
            raise SettingsError(f"OPTIONS['TASKS'] has {path!r}; use the path where it is defined, {actual!r}")


def _check_keys(name: str, options: object, *others: str) -> None:
    known = ["TRANSACTION", *_DEFAULTS, *others]
    if not isinstance(options, Mapping):
        raise SettingsError(f"{name} must be a dictionary, with any of the keys {', '.join(known)}")
    if unknown := options.keys() - known:
        raise SettingsError(f"{name} accepts {', '.join(known)}, not {', '.join(sorted(map(str, unknown)))}")


def _job_options(options: Mapping[str, Any]) -> JobOptions:
    if not isinstance(transaction := options["TRANSACTION"], bool):
        raise SettingsError(f"TRANSACTION must be True or False, got {transaction!r}")
    try:
        retry = Retry(**options["RETRY"])
    except TypeError as error:
        raise SettingsError(f"RETRY must be a dictionary of the arguments of consumer.Retry: {error}") from None
    return {"transaction": transaction, "retry": retry, "timeout_seconds": options["TIMEOUT_SECONDS"]}
