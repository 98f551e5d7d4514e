"""Idempotent consumer: every event takes effect exactly once in your database.

Applications declare `handlers`. `runtime` starts each `worker`, which reads deliveries and passes them to `processing`.
`ledger` has the SQL for deduplication, retries and dead letters. `operations`, `cli` and `dashboard` are for operators.
`django` integrates that framework, `background` runs inside an application, and `testing` needs no server.

`copies` keeps tables equal to recorded ones.
`idempotency` deduplicates requests and webhooks. `settings` and `tables` define the configuration and the schema.
`schedules` computes the ticks of periodic jobs. `extension` serves the `outbox` commands.
`jobs` lets an application cancel a job.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox.envelope import Envelope
from outbox.errors import Reject

__all__ = [
    "Consumer",
    "Envelope",
    "Execute",
    "FailureDetails",
    "Order",
    "Reject",
    "Retry",
    "RetryLater",
    "current_job",
    "first_time",
    "first_time_async",
    "separate_transaction",
]

if TYPE_CHECKING:
    from consumer.handlers import Consumer, Execute, FailureDetails, Order, Retry, RetryLater, current_job
    from consumer.idempotency import first_time, first_time_async
    from consumer.processing.lending.separate import separate_transaction
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that a relay can load `consumer.extension` without SQLAlchemy."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name == "separate_transaction":
            from consumer.processing.lending.separate import separate_transaction

            return separate_transaction
        from consumer import handlers, idempotency

        return getattr(idempotency if name.startswith("first_time") else handlers, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
