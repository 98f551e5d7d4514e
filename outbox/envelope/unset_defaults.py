"""Omit the unset fields of pydantic models whose defaults would not survive validation.

Pydantic does not validate a default, but a worker validates every member that is written. It gives an omitted field the
default as it is. Other readers cannot know that default, so a field is omitted only from a payload that would otherwise
be refused.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from outbox.envelope.comparison import check_equal
from outbox.envelope.pydantic_json import LOSSLESS, field_value
from outbox.envelope.unset_fields import MARK, encode_marked
from outbox.errors import InvalidEvent

#: Any other factory may return another value in the worker, as ``date.today`` does.
_CONSTANT_FACTORIES = (None, list, dict, set, frozenset, tuple, str)


def accepted_encoding(value: Any, data: bytes, check: Callable[[bytes], object]) -> bytes:
    """Return `data`, the marked JSON of `value`, or else that JSON without such fields, whichever passes `check`.

    Raises:
        InvalidEvent: `check` has raised it for both.
    """
    try:
        check(data)
        return data
    except InvalidEvent:
        if not data.endswith(MARK):
            raise
        shorter = encode_marked(value, LOSSLESS.decode(data), _is_omitted)
        if shorter.removesuffix(MARK) == data.removesuffix(MARK):
            raise
    check(shorter)
    return shorter


def _is_omitted(model: Any, name: str, written: Any) -> bool:
    kind = model.__class__
    field = kind.model_fields[name]
    if field.is_required() or field.default_factory not in _CONSTANT_FACTORIES:
        return False
    default = field.get_default(call_default_factory=True)
    try:
        check_equal(field_value(model, name), default, name)
    except InvalidEvent:  # it was changed in place
        return False
    if default is None and kind.__pydantic_decorators__.model_validators:  # they may test which fields are given
        return True
    return not _restores_default(kind, name, msgspec.json.encode(written))


@functools.lru_cache(maxsize=512)
def _restores_default(kind: Any, name: str, data: bytes) -> bool:
    from outbox.envelope.pydantic_reader import validate_field  # a producer without models does not load pydantic

    default = kind.model_fields[name].get_default(call_default_factory=True)
    with suppress(Exception):  # a validator may fail in any way on a value that it does not expect
        check_equal(default, validate_field(kind, name, data), name)
        return True
    return False
