"""SQL that reads and matches the context among a row's raw ``fields``.

Invariants:

* No payload is returned or matched, even if the entry lists ``data`` as a context name.
* Fields are compared as bytes, and paired by their position. An undecodable, truncated or edited row therefore cannot
  fail a query.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from outbox.envelope.context import CONTEXT_HEADER, context_of
from outbox.envelope.validation import MAX_HEADER_BYTES

#: The fields that can be headers, as ``name`` and ``value``. A subscript would decompress the array at each use.
_HEADERS: Final = f"""(
    SELECT name, value FROM (
        SELECT n, part AS name, lead(part) OVER (ORDER BY n) AS value
        FROM unnest(fields) WITH ORDINALITY AS parts (part, n)
    ) AS pairs
    WHERE mod(n, 2) = 1 AND name <> 'data' AND greatest(length(name), length(value)) <= {MAX_HEADER_BYTES}
        AND value IS NOT NULL
) AS headers"""

#: The argument of `read_context`: NULL for a row without a context.
CONTEXT_FIELDS: Final = f"""CASE
    WHEN '{CONTEXT_HEADER}' = ANY (fields) THEN ARRAY(SELECT ARRAY[name, value] FROM {_HEADERS}) END"""

#: Whether a row's context has all the wanted values. No index applies, so the cheaper test comes first.
MATCHES_CONTEXT: Final = f"""CASE WHEN fields @> %(context_values)s::bytea[] THEN NOT EXISTS (
    SELECT FROM unnest(%(context_names)s::bytea[], %(context_values)s::bytea[]) AS wanted (name, value)
    WHERE NOT EXISTS (SELECT FROM {_HEADERS} WHERE headers.name = wanted.name AND headers.value = wanted.value)
        OR NOT EXISTS (
            SELECT FROM {_HEADERS} WHERE headers.name = '{CONTEXT_HEADER}'
                AND position(',' || wanted.name || ',' IN ',' || headers.value || ',') > 0)
) END"""


def read_context(pairs: Sequence[Sequence[bytes]] | None) -> dict[str, str]:
    """Return the context in a result of `CONTEXT_FIELDS`."""
    headers = {}
    for name, value in pairs or ():
        with suppress(UnicodeDecodeError):
            headers[name.decode()] = value.decode()
    return context_of(headers)


def context_parameters(context: Sequence[tuple[str, str]]) -> dict[str, list[bytes]]:
    """Return the parameters of `MATCHES_CONTEXT`. Each pair must satisfy `can_be_context`."""
    return {
        "context_names": [name.encode() for name, _ in context],
        "context_values": [value.encode() for _, value in context],
    }
