"""The filters of dead letters and waiting events, as a request carries them and as people type them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from flask import request

from consumer.dashboard.payloads import check_selection
from consumer.ledger import Connection, Operations, Selection
from consumer.operations.filters import parse_selection
from outbox.errors import SettingsError

#: As in `consumer dead list`.
_FILTERS: Final = ("reason", "type", "topic", "key", "since", "until", "error", "place", "context")
_CONTEXT: Final = re.compile(r"([^=:]*)[=:](.*)", re.DOTALL)
_QUOTED: Final = re.compile(r"""["“](.*)["”]|'(.*)'""", re.DOTALL)


def filters() -> dict[str, str]:
    """Return the request's non-empty filters."""
    fields = request.form if request.method == "POST" else request.args
    return {name: value for name in _FILTERS if (value := fields.get(name, "").strip())}


def select(
    connection: Connection, operations: Operations, search: Mapping[str, str], ids: Sequence[str] = ()
) -> Selection:
    """Select the rows that match `search` and, if there are any, `ids`.

    Raises:
        SettingsError: A filter is invalid.
    """
    selection = parse_selection(
        connection,
        operations,
        ids,
        reason=search.get("reason"),
        type=search.get("type"),
        topic=search.get("topic"),
        key=search.get("key"),
        since=_iso_time(search.get("since")),
        until=_iso_time(search.get("until")),
        error=search.get("error"),
        context=[exact_context(search["context"])] if "context" in search else None,
    )
    check_selection(selection)
    return replace(selection, place=search.get("place") or selection.place)


def hints(connection: Connection, operations: Operations, search: Mapping[str, str]) -> dict[str, str]:
    """Return what is wrong with each invalid filter."""
    found = {}
    for name, value in search.items():
        try:
            select(connection, operations, {name: value})
        except SettingsError as error:
            found[name] = str(error).removeprefix("--").removeprefix(f"{name}: ")
    return found


def with_fixed_times(search: Mapping[str, str], selection: Selection) -> dict[str, str]:
    """Replace a duration such as ``2h`` by the time that it means now, because it would select other rows later."""
    times = {"since": selection.since, "until": selection.until}
    return {**search, **{name: time.isoformat() for name, time in times.items() if time}}


def context_filter(name: str, value: str) -> str:
    """Return the filter that selects exactly this context value."""
    is_ambiguous = value != value.strip() or _QUOTED.fullmatch(value)
    return f'{name}="{value}"' if is_ambiguous else f"{name}={value}"


def exact_context(text: str) -> str:
    """Convert ``Tenant: "acme"`` to ``tenant=acme``. Names are lowercase. Quotes preserve a value's outer spaces."""
    parts = _CONTEXT.fullmatch(text)
    if parts is None:
        return text
    name = parts[1].strip().lower()
    value = parts[2].strip()
    if quoted := _QUOTED.fullmatch(value):
        value = quoted[1] or quoted[2] or ""
    return f"{name}={value}"


def _iso_time(text: str | None) -> str | None:
    """Accept a time as the pages print it."""
    return text and text.replace(" UTC", "Z")
