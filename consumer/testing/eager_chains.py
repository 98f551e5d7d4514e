"""Run the calls that an eager task makes of itself one after another, so that they do not nest."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from types import MappingProxyType

from outbox.envelope import Job
from outbox.errors import HandlerMisuse

#: The most calls in a row, each made by the one before. Whether a longer chain would end cannot be known.
MAX_LENGTH = 1000
#: The chain of each task that is running in this context, by the task's handler.
_chains: ContextVar[Mapping[object, Chain]] = ContextVar("eager_chains", default=MappingProxyType({}))


class Chain:
    """A call of a task, and the calls of the same task that follow from it. Iterating yields their jobs."""

    def __init__(self) -> None:
        self.is_open = True
        self.added: list[Job] = []  #: by the running call
        self.errors: list[Exception] = []

    def __iter__(self) -> Iterator[Job]:
        # Depth first, so that an endless chain reaches the limit even if each call makes several others.
        pending = [(job, 1) for job in self._take_added()]
        while pending:
            job, length = pending.pop()
            if length > MAX_LENGTH:
                raise _endless(job) from next(iter(self.errors), None)
            yield job
            pending += [(job, length + 1) for job in self._take_added()]

    @contextmanager
    def deferring_errors(self) -> Iterator[None]:
        """A failure does not cancel the calls that have committed."""
        try:
            yield
        except Exception as error:
            self.errors.append(error)

    def _take_added(self) -> Iterator[Job]:
        while self.added:
            yield self.added.pop()


@contextmanager
def chain_of(handler: object, job: Job) -> Iterator[Chain]:
    """Yield the chain that the caller must run, and then raise its first error.

    If the task is already running, the job joins that call's chain, and the yielded one is empty.
    """
    chain = Chain()
    running = _chains.get().get(handler)
    if running and running.is_open:  # an asyncio task may outlive the call whose context it has copied
        running.added.append(job)
        yield chain
        return
    chain.added.append(job)
    token = _chains.set({**_chains.get(), handler: chain})
    try:
        yield chain
    finally:
        chain.is_open = False
        _chains.reset(token)
    if chain.errors:
        raise chain.errors[0]


def _endless(job: Job) -> HandlerMisuse:
    return HandlerMisuse(
        f"task {job.type} has enqueued itself {MAX_LENGTH} times in a row under eager(), which runs every call at once "
        "and ignores run_at; test it with the outbox_run fixture, or call it directly within outbox.testing.capture()"
    )
