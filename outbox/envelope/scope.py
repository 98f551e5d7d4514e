"""The scope of an event: its context without ``correlationid``, which differs for each request.

Work is merged, into a batch or a unique call, only within one scope. Any other value may select a tenant, so it counts.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from outbox.envelope.context import CONTEXT_HEADER, REQUEST_ID, context_of

#: Pairs of a name and a value, sorted by name.
ContextScope = tuple[tuple[str, str], ...]


def scope_of(headers: Mapping[str, str]) -> ContextScope:
    """Return the scope that headers carry. This runs for each event of a batch, so it does not validate the values."""
    listed = headers.get(CONTEXT_HEADER)
    if not listed:
        return ()
    return tuple([(name, headers[name]) for name in _scope_names(listed) if name in headers])


def names_scope(listed: str) -> bool:
    """Return whether the value of a `CONTEXT_HEADER` lists a name of the scope."""
    return bool(listed and _scope_names(listed))


def scope_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return headers whose context is the scope of `headers`."""
    return {name: value for name, value in headers.items() if name != REQUEST_ID}


@lru_cache(maxsize=256)
def _scope_names(listed: str) -> tuple[str, ...]:
    headers = dict.fromkeys(listed.split(","), "")
    headers[CONTEXT_HEADER] = listed
    return tuple(sorted(context_of(scope_headers(headers))))
