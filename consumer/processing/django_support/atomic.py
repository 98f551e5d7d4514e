"""Show the event's transaction to add-ons that wrap Django's ``Atomic``, such as query caches.

A cache keeps a stack of open blocks for each thread and alias. When a block commits, its values and invalidations pass
to the enclosing block, or to the shared cache if there is none. The handler's outermost block is not the real
transaction, so `OuterBlocks` encloses it. These blocks send no SQL, and the connection keeps no trace of them.

Django is imported only if the application has configured it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from types import FunctionType
from typing import Any

from consumer.processing.failures import errors
from outbox.errors import HandlerMisuse, HandlerTimeout

#: The most blocks that one call is expected to leave on an add-on's stack, whose depth no API reports.
_MAX_INTERRUPTED_BLOCKS = 64


def is_atomic_wrapped() -> bool:
    """Whether an add-on has replaced the entry of ``Atomic``. If not, nothing could observe `OuterBlocks`."""
    transaction = sys.modules.get("django.db.transaction")
    if transaction is None:
        return False
    enter = transaction.Atomic.__enter__
    return type(enter) is not FunctionType or enter.__globals__ is not vars(transaction)


class OuterBlocks:
    """The ``atomic()`` blocks around one handler call. All methods run in the worker's thread.

    Each alias has two, so that a transaction in doubt can end as a commit: the inner block's exit invalidates the
    values that depend on its writes, before the outer block's exit reaches the shared cache.

    `leave` must count as a commit hook, so that the commit waits for the disk. Otherwise a cache could keep a value
    whose commit PostgreSQL loses, and the event would be applied again on top of that value.
    """

    def __init__(self) -> None:
        self._aliases: list[str] = []
        self._blocks: list[Any] = []  # outermost first
        self._callbacks: dict[object, list[Callable[[], object]]] = {}  # by block
        self._has_separate_commits = False
        self._is_interrupted = False  # the call may have failed within the entry or exit of a block

    def enter(self, aliases: Iterable[str]) -> None:
        from django.db import transaction

        for alias in aliases:
            if alias in self._aliases:
                continue
            self._aliases.append(alias)
            for block in (transaction.atomic(alias), transaction.atomic(alias)):
                self._callbacks[block] = _enter(block)
                self._blocks.append(block)

    @contextmanager
    def separate(self, joined: Any, other: Any) -> Iterator[None]:
        """Keep the invalidations of the connection `other`, which commits by itself but shares the add-ons' stack."""
        from django.db import transaction

        block = transaction.atomic(other.alias)

        def execute_uncached(execute: Callable[..., Any], *arguments: Any) -> Any:
            # The result lacks the handler's writes. A cache stores it in the block in which the query began.
            _commit_and_reenter([block, *other.atomic_blocks])
            return execute(*arguments)

        self._has_separate_commits = True
        other.execute_wrappers.insert(0, execute_uncached)
        _enter(block)
        try:
            yield
        finally:
            other.execute_wrappers.remove(execute_uncached)
            _leave(block, commit=True)
            _commit_and_reenter(joined.atomic_blocks)  # the handler may still roll these back

    def end_call(self, open_blocks: Iterable[Any], error: object, *, is_doomed: bool = False) -> None:
        """Take over the blocks that the handler has left open. `is_doomed` if its connection refuses statements."""
        from django.db import Error

        self._blocks += open_blocks
        causes = errors.chain(error) if isinstance(error, BaseException) else ()
        has_database_error = any(isinstance(cause, Error | HandlerMisuse | HandlerTimeout) for cause in causes)
        self._is_interrupted = is_doomed or has_database_error
        if error is not None and not isinstance(error, Exception):  # the worker will not close this call
            self.leave(committed=False)

    def leave(self, *, committed: bool | None) -> None:
        """Leave the blocks that are still open, after the real commit or rollback. None means in doubt."""
        commit = committed is not False or self._has_separate_commits
        with ExitStack() as steps:  # in reverse order, and each even if the cache is unavailable
            if self._is_interrupted:
                steps.callback(self._leave_interrupted, commit=commit)
            for block in self._blocks:
                steps.callback(_leave, block, commit=commit)
                if committed:
                    for callback in reversed(self._callbacks.get(block, [])):
                        steps.callback(callback)
            self._blocks = []

    def _leave_interrupted(self, *, commit: bool) -> None:
        """Empty the add-ons' stacks. A block that stayed there would hold back every later event's invalidations."""
        from django.db import connections, transaction

        self._is_interrupted = False
        for alias in self._aliases:
            if connections[alias].in_atomic_block:  # the remaining blocks are a TestCase's
                continue
            with suppress(IndexError):  # the stack is empty
                for _ in range(_MAX_INTERRUPTED_BLOCKS):
                    _leave(transaction.atomic(alias), commit=commit)


def _commit_and_reenter(blocks: Sequence[Any]) -> None:
    """Pass what add-ons keep for the innermost `blocks` to the enclosing block."""
    for block in reversed(blocks):
        _leave(block, commit=True)
    for block in blocks:
        _enter(block)


def _enter(block: Any) -> list[Callable[[], object]]:
    """Enter a block, and return the ``on_commit`` callbacks that add-ons have registered meanwhile."""
    with _hidden(block, savepoint_ids=[], atomic_blocks=[], run_on_commit=[], savepoint=lambda: None) as wrapper:
        block.__enter__()
        return [callback for _, callback, _ in wrapper.run_on_commit]


def _leave(block: Any, *, commit: bool) -> None:
    with _hidden(block, savepoint_ids=[None], atomic_blocks=[block]):
        if commit:
            block.__exit__(None, None, None)
        else:
            block.__exit__(Exception, Exception("the event's transaction was rolled back"), None)


@contextmanager
def _hidden(block: Any, **state: object) -> Iterator[Any]:
    """Give the block's connection the state of a nested block without a savepoint, for which Django sends nothing."""
    from django.db import transaction

    wrapper = transaction.get_connection(block.using)
    state.update(in_atomic_block=True, needs_rollback=False, closed_in_transaction=False)
    # Django's exit then restores `in_atomic_block`, so that an add-on can use the connection afterwards.
    state["commit_on_exit"] = wrapper.in_atomic_block
    with replaced_attributes(wrapper, state):
        yield wrapper


@contextmanager
def replaced_attributes(wrapper: object, state: Mapping[str, object]) -> Iterator[None]:
    """Set attributes of a connection for the duration of the context."""
    attributes = vars(wrapper)
    original = {name: attributes[name] for name in state if name in attributes}
    try:
        attributes.update(state)
        yield
    finally:
        for name in state.keys() - original.keys():
            attributes.pop(name, None)
        attributes.update(original)
