"""Test a consumer's handlers without servers.

`consumer.processing` decides each outcome, as in production, but the ledger is in memory and failures are retried
immediately. To test against PostgreSQL or with concurrent workers, use the pytest fixtures (docs/how-to/testing.md).

* `rehearsal`: delivers events repeatedly and in random order.
* `eager_tasks`: runs the calls of tasks at once.
* `eager_chains`: runs an eager task's calls of itself one after another.
* `driver_calls`: finds the eager calls whose transactions a driver has discarded.
* `events`: converts events to envelopes.
* `transactions`: runs each handler in a transaction, on the consumer's ``database`` if it has one.
* `sessions`, `direct`: run it on the test's Session instead, or without a database.
* `copies`: writes the rows of kept copies.
* `ledger`: the in-memory ledger.
* `recording`: reads back the events that handlers record.
* `results`: collects and checks the results.

The fixture ``outbox_run`` uses real servers instead:

* `conversation`: runs relays and workers until no work is left.
* `delays`: lets time pass for delayed events, delayed jobs and retries.
* `clocks`: supports tests that set their own clock.
* `servers`: the test's databases, and the settings that reach them.
"""

from consumer.testing.eager_tasks import eager
from consumer.testing.events import envelope
from consumer.testing.rehearsal import Rehearsal
from consumer.testing.results import Failed, Result, Unfinished

__all__ = ["Failed", "Rehearsal", "Result", "Unfinished", "eager", "envelope"]
