"""Reduce an exception group, such as that of `asyncio.TaskGroup`, to the one error that the retry policy classifies.

The rules for a single error then apply unchanged. If the leaves disagree, the one that is furthest from a dead letter
decides: an outage that accompanies a permanent error ends, and the permanent error then recurs alone.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator

from consumer.handlers import Retry
from consumer.handlers.retry_later import RetryLater
from consumer.processing.failures.errors import follows_conflict, is_transient


class _Precedence(enum.IntEnum):
    REJECTED = enum.auto()
    USES_ATTEMPT = enum.auto()
    TRANSIENT = enum.auto()
    IN_RETRY_ON = enum.auto()  # unlike other transient errors, it does not split a batch
    POSTPONED = enum.auto()


def deciding_error(error: BaseException, retry: Retry) -> BaseException:
    """Return the error itself or, for a group, its first leaf of the highest precedence."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    return max(_candidates(error, retry), key=lambda candidate: _precedence(candidate, retry))


def _candidates(error: BaseException, retry: Retry) -> Iterator[BaseException]:
    """Yield the leaves. A group that the policy names replaces those that would use an attempt or be rejected."""
    if not isinstance(error, BaseExceptionGroup):
        yield error
        return
    is_named = _is_named(error, retry)
    for member in error.exceptions:
        for candidate in _candidates(member, retry):
            if not is_named or _precedence(candidate, retry) >= _Precedence.TRANSIENT:
                yield candidate
    if is_named or follows_conflict(error):  # the conflict may be the group's own cause or context
        yield error


def _is_named(group: BaseException, retry: Retry) -> bool:
    """Return whether the policy lists a class of the group. `Exception` is taken to mean the leaves."""
    listed = {*retry.retry_on, *retry.reject_on, *retry.only_on} - {Exception}
    return isinstance(group, tuple(listed))


def _precedence(error: BaseException, retry: Retry) -> _Precedence:
    if isinstance(error, RetryLater):
        return _Precedence.POSTPONED
    if isinstance(error, retry.retry_on):
        return _Precedence.IN_RETRY_ON
    if is_transient(error):
        return _Precedence.TRANSIENT
    if retry.rejects(error):
        return _Precedence.REJECTED
    return _Precedence.USES_ATTEMPT
