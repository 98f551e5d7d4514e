"""Name the replacement when an application uses a method or an option that Celery has.

The error keeps Python's class.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

#: What to write instead of an attribute of a task `f`.
ATTRIBUTES: Final = {
    "apply_async": "f.delay(…) or f.enqueue(session, …), with any options in f.using(…)",
    "delay_on_commit": "f.delay(…) or f.enqueue(session, …), which already wait for the commit",
    "apply": "f(…)",
    "run": "f(…)",
    "name": "f.type",
    "request": "consumer.current_job()",
    "retry": "raise RetryLater(seconds), or raise any other exception to use an attempt",
    **dict.fromkeys(("s", "si", "signature"), "f.job(…); for a chain, enqueue each task at the end of the one before"),
}
#: What to write instead of an option of a call.
CALL_OPTIONS: Final = {
    "countdown": "f.using(run_at=timedelta(seconds=…))",
    "eta": "f.using(run_at=…)",
    "task_id": "f.using(id=…)",
}
#: What to write instead of an option of a call or of a task's definition.
_OPTIONS: Final = CALL_OPTIONS | {
    "max_retries": "retry=Retry(attempts=…) in the decorator, where attempts is max_retries + 1",
    "autoretry_for": "retry=Retry(only_on=…)",
    "retry_backoff": "retry=Retry(first_seconds=…)",
    "default_retry_delay": "retry=Retry(first_seconds=…, longest_seconds=…)",
    "time_limit": "timeout_seconds=… in the decorator",
    "soft_time_limit": "timeout_seconds=… in the decorator",
    "name": "type=…",
    "bind": "consumer.current_job() in the function",
}


def remedies(function: Callable[..., Any], given: Iterable[str], options: Mapping[str, str]) -> str:
    """Return a clause for each given keyword that is one of `options`, and not a parameter of the function."""
    parameters = inspect.signature(function).parameters
    foreign = [name for name in given if name in options and name not in parameters]
    return "".join(f"; instead of {name}=…, write {options[name]}" for name in foreign)


def explaining_options(function: F) -> F:
    """Add the remedies to the TypeError that Python raises for an unknown keyword, or for a bare ``periodic``."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except TypeError as error:
            if advice := remedies(function, kwargs, _OPTIONS):
                raise TypeError(f"{error}{advice}") from None
            if args[1:] and function.__name__ == "periodic":
                raise TypeError('periodic needs its times by name: periodic(cron="0 3 * * *") or every=…') from None
            raise

    return cast(F, call)
