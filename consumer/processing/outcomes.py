"""An item, which is a delivery with its processing state, and the outcomes in which it can end."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from consumer.handlers import Registered
from consumer.handlers.dead_callback import DeadCallback
from consumer.handlers.retry_later import leaves, requested_delay
from consumer.ledger import DeadLetter, Entity, LeasedRetry, OrderingKey, ScheduledRetry
from consumer.ledger.admission import JOB_STATUS, needs_admission
from consumer.ledger.dead_letters import stored_dead_letter
from consumer.ledger.origins import Origin
from consumer.ledger.processed import Insert
from consumer.ledger.states import state_digest
from consumer.ledger.tenants import tenant_of_scope
from consumer.ledger.versions import StoredVersion
from outbox.envelope import Envelope
from outbox.envelope.scope import scope_of
from outbox.telemetry.sentry import ErrorScope
from outbox.transport import Delivery, Settled


class Outcome(enum.StrEnum):
    """The result of processing a delivery. Every outcome except LOCKED is acknowledged."""

    APPLIED = "applied"
    DUPLICATE = "duplicate"  # already in the ledger
    STALE = "stale"  # a newer version was applied
    IGNORED = "ignored"  # the consumer ignores its type, or began after it
    DEAD = "dead"  # stored in dead_letters
    RETRY = "retry"  # stored in message_failures for a retry
    PARKED = "parked"  # stored in message_failures until it has a handler and its predecessors are finished
    LOCKED = "held"  # left pending, usually because another transaction locks its rows

    __hash__ = str.__hash__  # Enum's is written in Python, and outcomes are counted per delivery


APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


class Cause(enum.Enum):
    """The cause of a failure, which decides the limit that it counts against."""

    EVENT = enum.auto()  # Retry.attempts
    TRANSIENT = enum.auto()  # no limit
    CONNECTION = enum.auto()  # ProcessingLimits.max_deliveries
    PROCESS = enum.auto()  # ProcessingLimits.max_deliveries


@dataclass(frozen=True, slots=True)
class Failure:
    """The error that kept an event from being applied.

    Attributes:
        advice: The likely mistake in the function's definition, if one is known.
    """

    error: BaseException
    cause: Cause
    advice: str | None = None

    @property
    def advice_suffix(self) -> str:
        """The text to append to a description of the error."""
        return f"; {self.advice}" if self.advice else ""

    @property
    def requested_delay(self) -> float | None:
        """The seconds that the handler asked to wait with `RetryLater`. If set, `cause` is irrelevant."""
        return requested_delay(self.error)


@dataclass(frozen=True, slots=True)
class JobResult:
    """What remains of a handler's return value.

    Attributes:
        json: A job's return value.
        note: The reason why that is not stored.
    """

    json: bytes | None = field(default=None, repr=False)
    note: str | None = None


NO_RESULT: Final = JobResult()


@dataclass(frozen=True, slots=True)
class Readers:
    """The digests of the payload types with which the running workers decode one type of event.

    Attributes:
        others: Those that differ from `own`. None if Redis is unavailable.
    """

    own: str
    others: frozenset[str] | None


class Stage(enum.Enum):
    """What an item's next transaction does. An item leaves READY at most once, and can then only fail."""

    READY = enum.auto()  # calls the handler, if it has one
    CALLED = enum.auto()  # records the `result` of a job that ran without a transaction
    SET_ASIDE = enum.auto()  # parks it in its key's backlog, together with the items that follow it
    INVALID = enum.auto()  # stores `dead_letter` or parks it for other `readers`, without calling the handler
    FAILED = enum.auto()  # records `failure`


READY, CALLED, SET_ASIDE, INVALID, FAILED = Stage


class Entry(Protocol):
    """A job's record in a `django_support.journal`. Its statements may be repeated or rolled back."""

    #: The application waits for `announce`, which must then follow the outcome's commit at once, like a commit hook.
    has_receivers: bool

    def start(self) -> list[Insert]:
        """Return the statements that record the start of an attempt."""

    def end(self, item: Item, outcome: Outcome) -> list[Insert]:
        """Return the statements that record an outcome."""

    def announce(self, item: Item) -> None:
        """Tell the application, once, that the job has finished. Undo a start that no call has followed."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class Item:
    """A delivery and its processing state. The fields are grouped by the step that owns them."""

    # Decoding, `unreadable.find_readers`, `OtherHandlers.mark`, and a journal's `load`.
    delivery: Delivery
    event: Envelope | None = None  # None if the delivery cannot be decoded
    handler: Registered | None = None
    ordering_key: OrderingKey | None = None  # with `Order.KEY`, its topic and key; items that share them run in order
    entity: Entity | None = None  # the scope of its version, if it is ordered by version
    sharing_types: Sequence[str] = ()  # with ``across_types``, the registered types that share its version
    needs_order: bool = False  # it has a version but its handler states no order, so `handler` is None
    on_dead: DeadCallback | None = None  # the callback to run with its dead letter
    entry: Entry | None = None  # the consumer's own record of the job, if it keeps one
    readers: Readers | None = None  # if its payload does not match, and another worker may be able to read it
    is_handled_elsewhere: bool = False  # ``ignore("*")`` covers it, but another worker may have a handler for it
    postponed_seconds: int = 0  # then the time until the list of workers can tell, if it cannot yet
    leased_retry: LeasedRetry | None = field(init=False)  # the delivery, if it comes from message_failures, not Redis
    # `advance` and `fail`.
    stage: Stage = READY
    failure: Failure | None = None  # the error of the handler or, for an INVALID item, of `on_dead`
    # The rules for failures and for versions, whose rows `Bookkeeper` stores.
    next_retry: ScheduledRetry | None = None  # for RETRY and PARKED
    dead_letter: DeadLetter | None = None  # for DEAD
    conflict: StoredVersion | None = None  # the stored version which shows that its entity's versions were reused
    # The call and its commit.
    error_scope: ErrorScope | None = None  # of its latest call, for the log records that follow the call
    result: JobResult = NO_RESULT
    seconds: float = 0.0  # spent on its calls and transactions; a unit's first item has those of the whole unit
    outcome: Outcome | None = None  # None until it is decided and, if it needs a transaction, committed
    in_doubt: Outcome | None = None  # the outcome of an earlier transaction that may have committed
    notice: DeadLetter | None = None  # of a failed commit hook, until it is stored
    # The barrier, which may also take back an outcome.
    awaits_barrier: bool = False  # its commit is durable, but a barrier must still find its ledger row
    reverted: bool = False  # the barrier once found its ledger row missing
    ledger_outcome: str | None = None  # for a duplicate, the outcome in the existing ledger row

    def __post_init__(self) -> None:
        self.leased_retry = self.delivery if isinstance(self.delivery, LeasedRetry) else None

    def advance(self, stage: Stage) -> None:
        if self.stage is not READY:
            raise RuntimeError(f"an item cannot go from {self.stage.name} to {stage.name}")
        self.stage = stage

    def fail(self, error: BaseException, cause: Cause) -> None:
        advice = self._order_advice(error)
        if advice and advice not in getattr(error, "__notes__", ()):  # the items of a batch share their error
            error.add_note(advice)
        self.failure = Failure(error, cause, advice)
        self.conflict = None
        if self.stage is not INVALID:
            self.stage = FAILED

    def _order_advice(self, error: BaseException) -> str | None:
        """Return the advice on the order of the failed function's parameters, if that could explain the error."""
        function = self.on_dead or self.handler
        may_be_explained = any(type(leaf) in (AttributeError, TypeError) for leaf in leaves(error))
        return function.order_advice if function and may_be_explained else None

    @property
    def starts(self) -> int:
        """How often a worker has started it without recording an outcome, including this time."""
        return self.leased_retry.starts if self.leased_retry else self.delivery.count

    @property
    def blocks_key(self) -> bool:
        """Whether its outcome leaves it in its key's backlog."""
        return self.ordering_key is not None and self.outcome in (RETRY, PARKED, DEAD)

    @property
    def settled(self) -> Settled:
        """The job status to store in Redis."""
        if self.outcome in (RETRY, PARKED):
            return Settled("waiting", error=self.next_retry.error if self.next_retry else None)
        if self.outcome is DEAD:
            return Settled("failed", error=self.dead_letter.error if self.dead_letter else None)
        if self.outcome is DUPLICATE:
            stored = self.ledger_outcome
            return Settled("waiting" if stored == "waiting" else JOB_STATUS.get(stored, "completed"))
        return Settled("completed", self.result.json, self.result.note, self.event.attempt if self.event else 1)

    @property
    def pending_dead_letter(self) -> DeadLetter | None:
        """The dead letter that an earlier transaction decided on, if it still awaits the `on_dead` callback."""
        return stored_dead_letter(self.leased_retry, self.event) if self.leased_retry else None

    @property
    def is_single(self) -> bool:
        """Whether its handler takes one event per call."""
        return self.handler is not None and not self.handler.batch

    @property
    def is_runnable(self) -> bool:
        """Whether its handler is to be called, provided that the ledger and the version allow it."""
        return self.handler is not None and (self.stage is READY or self.stage is CALLED)

    @property
    def is_direct(self) -> bool:
        """Whether its handler takes no session, and so is called outside a transaction."""
        return self.handler is not None and not self.handler.transactional

    @property
    def needs_direct_call(self) -> bool:
        return self.stage is READY and self.outcome is None and self.is_direct

    @property
    def needs_admission(self) -> bool:
        """Whether the ledger decides just before the call if it runs, because it is unique or expires."""
        if self.event is None or self.handler is None or not self.event.headers:
            return False
        return needs_admission(self.event)

    @property
    def was_called(self) -> bool:
        """Whether its handler has run without a transaction."""
        return self.stage in (CALLED, FAILED) and self.is_direct

    @property
    def is_checked_by_barrier(self) -> bool:
        """Whether its commit leaves a new ledger row. That of a leased retry exists from its first attempt."""
        return self.event is not None and not self.leased_retry and not self.needs_no_ledger_row

    @property
    def needs_no_ledger_row(self) -> bool:
        """Whether it was ignored without counting as a step."""
        return self.outcome is IGNORED and self.entity is None

    @property
    def version_scopes(self) -> list[Entity]:
        """The rows of entity_versions that it advances, starting with `entity`."""
        if self.entity is None or self.event is None:
            return []
        if self.entity.is_shared:
            return [self.entity, Entity(self.entity.topic, self.event.type, self.entity.key)]
        return [self.entity]

    @property
    def origin(self) -> Origin:
        assert self.event is not None
        return Origin.of(self.event, self.delivery.receipt)

    @property
    def offered(self) -> StoredVersion:
        """What its `entity` stores if it is applied."""
        origin = self.origin
        if self.entity and self.entity.is_sequence:
            return StoredVersion(self.version, origin, tenant_digest=self.tenant_digest)
        return StoredVersion(
            self.version, origin, state_digest=self.digest_for(origin), tenant_digest=self.tenant_digest
        )

    @property
    def tenant_digest(self) -> int:
        assert self.event is not None
        return tenant_of_scope(scope_of(self.event.headers))

    def digest_for(self, origin: Origin) -> int:
        """Return the digest of its state, for a row that names the event of `origin`."""
        assert self.event is not None
        return state_digest(self.delivery, origin.event_id, scope_of(self.event.headers))

    @property
    def version(self) -> int:
        """The event's version; 0 if it has none."""
        return (self.event.version or 0) if self.event else 0
