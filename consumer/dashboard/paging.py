"""The rule for every list: a page continues from the last item that the page before it showed.

Each list is sorted by a unique key, and the link to the next page carries the last item's key as its cursor. A page
holds the items whose keys follow that cursor, so it depends neither on that item nor on any earlier one.

Where the key includes a count or a duration, an item whose value changes can move to another page. No other item does.

To page a list that is read whole, add its key to `_KEYS`, and apply the template filter ``page``, which is `list_page`.
To page a query, pass `cursor` to it and its rows to `query_page`. The macro ``pager`` shows the links of either.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import urlencode

from flask import request, url_for

from outbox.diagnostics.judge.problems import harm_rank
from outbox.doctor import Finding

#: A sort key of strings and numbers. The empty key precedes all others.
Key = tuple[Any, ...]
#: The largest number that both a bigint and a Lua number can hold.
_MAX_NUMBER: Final = 2**53


@dataclass(frozen=True, slots=True)
class Page:
    """A part of a list.

    Attributes:
        first, next: The URLs of the first and the next page. None if this is the first or the last one.
        preceding, total: The items before this page, and in the whole list. None if the list was not counted.
    """

    rows: Sequence[Any]
    first: str | None
    next: str | None
    preceding: int | None = None
    total: int | None = None


def cursor(parameter: str, *types: type) -> Key:
    """Return the key in a query parameter. Unless its values have these types, return the first page's empty key."""
    try:
        key = tuple(json.loads(f"[{request.args.get(parameter, '')}]"))
    except (ValueError, RecursionError):
        return ()
    if tuple(map(type, key)) != types or not all(map(_is_storable, key)):
        return ()
    return key


def _is_storable(value: str | float) -> bool:
    """Whether PostgreSQL accepts the value as a parameter."""
    if isinstance(value, str):
        return not any(character == "\0" or "\ud800" <= character <= "\udfff" for character in value)
    return abs(value) <= _MAX_NUMBER


def linked_page(rows: Sequence[Any], parameter: str, last: Key | None, **fixed: str) -> Page:
    """Add the links to rows that a query has read after `cursor`. They keep the filter, and the other lists' pages.

    Args:
        last: The key of the last row, or None if no page follows.
        fixed: Query parameters to add to the links.
    """
    query = request.args.to_dict() | fixed
    is_first = query.pop(parameter, None) is None
    first = None if is_first else _url(query)
    if last is None:
        return Page(rows, first, None)
    encoded = ",".join(map(json.dumps, last))
    return Page(rows, first, _url(query | {parameter: encoded}))


def _url(query: Mapping[str, str]) -> str:
    path = url_for(str(request.endpoint), **(request.view_args or {}))
    return f"{path}?{urlencode(query)}" if query else path


def query_page(rows: Sequence[Any], parameter: str, size: int, key: Callable[[Any], Key]) -> Page:
    """Like `linked_page`, for a query that has read up to one row more than `size` to detect a next page."""
    return linked_page(rows[:size], parameter, key(rows[size - 1]) if len(rows) > size else None)


def _problem_key(problem: Finding) -> Key:
    """Identify a problem by its subject, because its text has counts and ages that change."""
    return *harm_rank(problem), problem.code, problem.consumer or "", min(problem.topics, default="")


#: The sort keys of the lists that are read whole, by name.
_KEYS: Final[Mapping[str, Callable[[Any], Key]]] = {
    "errors": lambda group: (-group.count, group.error, group.place),
    "handlers": lambda handler: (-float(handler.seconds), handler.type),
    "problems": _problem_key,
    "queues": lambda queue: (queue.queue,),
    "topics": lambda topic: (topic.name,),
    "workers": lambda worker: (worker.consumer, worker.name),
}


def list_page(items: Iterable[Any], name: str, size: int) -> Page:
    """Sort one of the lists of `_KEYS`, and return the page that follows the query parameter ``NAME_after``."""
    parameter = f"{name}_after"
    by_key = _index(items, _KEYS[name])
    keys = sorted(by_key)
    after = cursor(parameter, *map(type, keys[0])) if keys else ()
    following = [key for key in keys if key > after]
    rows = [by_key[key] for key in following[:size]]
    page = linked_page(rows, parameter, following[size - 1] if len(following) > size else None)
    return replace(page, preceding=len(keys) - len(following), total=len(keys))


def _index(items: Iterable[Any], key_of: Callable[[Any], Key]) -> dict[Key, Any]:
    """Return the items by key. A last value numbers those that tie, such as the problems of one topic's lanes."""
    ties = Counter[Key]()
    by_key = {}
    for item in items:
        key = key_of(item)
        by_key[*key, ties[key]] = item
        ties[key] += 1
    return by_key
