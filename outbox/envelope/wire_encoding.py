"""Conversion of outbox rows to stream entries."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

import msgspec

#: A row of the outbox as the relay reads it, in this order. Versions are text, times RFC 3339, headers JSON text.
ROW: Final = ("data", "event_id", "type", "key", "version", "content_type", "time", "source", "headers")
_KEY, _HEADERS = ROW.index("key"), ROW.index("headers")  #: from the key on, a column may be absent
_COLUMNS: Final = [itemgetter(index) for index in range(len(ROW))]
WIRE_FIELDS: Final = ("data", "id", "type", "subject", "version", "datacontenttype", "time", "source")


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive entries with the same fields, stored by column for speed. Most entries have the same fields.

    Attributes:
        names: Field names, ``data`` first.
        columns: The values of each field: bytes for ``data``, text for the others.
    """

    names: Sequence[str]
    columns: Sequence[Sequence[Any]]

    def __len__(self) -> int:
        return len(self.columns[0])

    def entries(self) -> Iterator[dict[bytes, bytes]]:
        """Each entry as a consumer will receive it."""
        names = [name.encode() for name in self.names]
        for data, *texts in zip(*self.columns, strict=True):
            yield dict(zip(names, (data, *(text.encode() for text in texts)), strict=True))


def wire(rows: Sequence[Sequence[Any]], batch: str | None = None) -> list[Run]:
    """Convert rows (see `ROW`; extra columns are ignored) to entries, preserving order.

    The last entry carries `batch` (see `outbox.transport.Marker.label`) to mark the end of the batch.
    """
    if not rows:
        return []
    columns = [list(map(column, rows)) for column in _COLUMNS]
    columns[_HEADERS] = _headers(columns[_HEADERS])
    headers = set(map(tuple, columns[_HEADERS])) if any(columns[_HEADERS]) else {()}
    uniform = len(headers) == 1 and all(column.count(None) in (0, len(rows)) for column in columns[_KEY:_HEADERS])
    runs = (
        [_run(columns, *headers)]
        if uniform
        else [
            _run(list(zip(*some, strict=True)), shape[-1])
            for shape, some in groupby(zip(*columns, strict=True), _shape)
        ]
    )
    if batch is not None:
        run = runs.pop()
        if len(run) > 1:
            runs.append(Run(run.names, [column[:-1] for column in run.columns]))
        runs.append(Run([*run.names, "batch"], [*(column[-1:] for column in run.columns), (batch,)]))
    return runs


def _headers(texts: list[str | None]) -> list[Mapping[str, Any]]:
    """Decode all headers in one call, because with tracing every event has them."""
    if not any(texts):
        return [{}] * len(texts)
    found: list[Mapping[str, Any]] = msgspec.json.decode(f"[{','.join(text or '{}' for text in texts)}]")
    return found


def _shape(row: Sequence[Any]) -> tuple[Any, ...]:
    """Return the key that groups rows into runs: the fields present and the header names."""
    return (*(value is None for value in row[_KEY:_HEADERS]), tuple(row[_HEADERS]))


def _run(columns: Sequence[Sequence[Any]], headers: Sequence[str]) -> Run:
    given = [
        (name, column) for name, column in zip(WIRE_FIELDS, columns[:_HEADERS], strict=True) if column[0] is not None
    ]
    given += [(name, list(map(itemgetter(name), columns[_HEADERS]))) for name in headers]
    return Run([name for name, _ in given], [column for _, column in given])
