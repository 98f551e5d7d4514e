"""Detect a handler or `on_dead` callback whose parameters are in the wrong order, such as ``(session, event)``.

Annotations prove the mistake, so the function is refused. Names only suggest it, so they only produce advice.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal

from consumer.handlers.signatures import LISTS, resolve_annotation, signature_of
from outbox.errors import SettingsError

Role = Literal["event", "failure", "session"]

_NAMES: Final[Mapping[Role, Sequence[str]]] = {
    "event": ("event", "events", "envelope", "envelopes", "evt", "job", "message", "messages", "msg"),
    "failure": ("failure",),
    "session": ("session", "db", "db_session", "connection", "conn"),
}
#: Classes by package and name, because some are optional and others are slow to import.
_CLASSES: Final[Mapping[tuple[str, str], Role]] = {
    ("outbox", "Envelope"): "event",
    ("consumer", "FailureDetails"): "failure",
    ("sqlalchemy", "Session"): "session",
    ("sqlalchemy", "AsyncSession"): "session",
    ("sqlalchemy", "Connection"): "session",
    ("psycopg", "Connection"): "session",
    ("psycopg2", "connection"): "session",
    ("django", "BaseDatabaseWrapper"): "session",
}
_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def check_parameter_order(function: Callable[..., object], roles: Sequence[Role], *, has_session: bool) -> str | None:
    """Return advice if the parameters seem to be in another order than the arguments, and None otherwise.

    Args:
        roles: The arguments that precede the session.

    Raises:
        SettingsError: The annotations show that the order is wrong.
    """
    passed: list[Role] = [*roles, "session"] if has_session else [*roles]
    parameters = _positional(function, len(passed), follow_wrapped=False)
    is_direct = bool(parameters)  # a decorator that takes *args may reorder them
    parameters = parameters or _positional(function, len(passed), follow_wrapped=True)
    if not parameters:
        return None
    annotated = [_annotated_role(function, each) for each in parameters]
    apparent = [role or _named_role(each) for role, each in zip(annotated, parameters, strict=True)]
    unfilled = {role for role, found in zip(passed, apparent, strict=True) if role != found}
    actual = ", ".join(each.name for each in parameters)
    problem = f"takes ({actual}), but is called with ({', '.join(passed)})"
    if is_direct and unfilled.intersection(annotated):
        raise SettingsError(f"{problem}: reorder its parameters")
    if unfilled.intersection(apparent):
        return f"{problem}: reorder its parameters"
    if "failure" in unfilled and apparent[-1] == "session" and not has_session:
        return f"{problem}: add a parameter for the failure before the session"
    return None


def _positional(function: Callable[..., object], count: int, *, follow_wrapped: bool) -> list[inspect.Parameter]:
    """Return the first `count` positional parameters, or none if the function does not name that many."""
    try:
        signature = signature_of(function, follow_wrapped=follow_wrapped)
    except (TypeError, ValueError):  # some builtins have no signature
        return []
    parameters = [each for each in signature.parameters.values() if each.kind in _POSITIONAL]
    return parameters[:count] if len(parameters) >= count else []


def _named_role(parameter: inspect.Parameter) -> Role | None:
    return next((role for role, names in _NAMES.items() if parameter.name.lstrip("_") in names), None)


def _annotated_role(function: Callable[..., object], parameter: inspect.Parameter) -> Role | None:
    try:
        kind = resolve_annotation(function, parameter)
    except SettingsError:  # its type may be imported only for type checking
        return None
    while typing.get_origin(kind) in (typing.Annotated, *LISTS) and typing.get_args(kind):
        kind = typing.get_args(kind)[0]
    for ancestor in getattr(typing.get_origin(kind) or kind, "__mro__", ()):
        if role := _CLASSES.get((ancestor.__module__.partition(".")[0], ancestor.__name__)):
            return role
    return None
