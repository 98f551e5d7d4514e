"""Withholds payloads, and the error texts that may quote them, from a user who is denied them.

Invariants, for such a user:

* A request that asks for a payload is refused before its view runs.
* Everything that a view passes to a template goes through `redact`. Views therefore pass records, and leave their
  formatting to template filters. A view that must make text of a record calls `redact` first.
* `redact` returns copies, because all users share the cached results.
* No filter matches withheld text, or its results would reveal that text word by word.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass, replace
from typing import Any, Final, TypeVar, cast

from flask import Flask, abort, before_render_template, g, request

from consumer.ledger.operator.selection import ErrorGroup, FailedMessage, Selection
from outbox.diagnostics.models import Overview
from outbox.errors import SettingsError
from outbox.extension import FailureRecord, PastFailure
from outbox.transport import JobState
from outbox.transport.copies import CopySummary

T = TypeVar("T")

#: The raw fields that identify a job: its task and its key.
_JOB_NAMES: Final = (b"type", b"subject")


def hides_payloads() -> bool:
    """Return whether the current request is denied payloads. It is, unless its login has decided otherwise."""
    return bool(g.get("hides_payloads", True))


def withhold_payloads(app: Flask, *, from_everyone: bool) -> None:
    """Install the checks on `app`, after the hook that sets ``g.hides_payloads``."""

    @app.before_request
    def check_request() -> None:
        if from_everyone:
            g.hides_payloads = True
        if hides_payloads() and "payload" in request.args:
            abort(403, "Your access to this dashboard does not include payloads.")

    before_render_template.connect(_redact_context, app)


def check_selection(selection: Selection) -> None:
    """Raise `SettingsError` if a selection would search text that is withheld from the current user."""
    if hides_payloads() and selection.searches_messages:
        raise SettingsError("error: must be an error class, because your access does not include error messages")


def redact(value: T) -> T:
    """Return a value without what the current user may not see, at any depth. The original is not changed."""
    if not hides_payloads():
        return value
    return cast(T, _redacted(value))


def _redact_context(_app: Flask, context: dict[str, Any], **_: object) -> None:
    context.update(redact(context))


def _redacted(value: object) -> object:
    """Return the value itself if it holds nothing to withhold, which preserves subclasses such as `Counter`."""
    match value:
        case bytes():  # payloads, results and raw fields
            return b""
        case FailedMessage():
            return replace(value, error=value.error_class, causes=None, traceback=None)
        case FailureRecord() | PastFailure():
            return replace(value, error=value.error_class)
        case ErrorGroup():
            return replace(value, example=None)
        case CopySummary():
            return replace(value, error=None)
        case JobState():
            names = {name: value.fields[name] for name in _JOB_NAMES if name in value.fields}
            return replace(value, fields=names, result=None, error=None)
        case Overview():  # its facts are large, and are only judged
            return replace(value, status=redact(value.status))
        case dict():
            changes = _changes(value)
            return {**value, **changes} if changes else value
        case list() | tuple():
            changes = _changes(dict(enumerate(value)))
            items = (changes.get(index, item) for index, item in enumerate(value))
            return type(value)(items) if changes else value
    if is_dataclass(value) and not isinstance(value, type):
        changes = _changes({field.name: getattr(value, field.name) for field in fields(value)})
        return replace(value, **changes) if changes else value
    return value


def _changes(members: dict[Any, object]) -> dict[Any, Any]:
    """Return the redacted form of each member that has something to withhold."""
    redacted = {name: _redacted(member) for name, member in members.items()}
    return {name: member for name, member in redacted.items() if member is not members[name]}
