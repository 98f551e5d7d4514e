"""Test a consumer's handlers without servers.

`consumer.processing` decides each outcome, as in production, but the ledger is in memory and failures are retried
immediately. To test against PostgreSQL or with concurrent workers, use the pytest fixtures (docs/how-to/testing.md).
"""

from consumer.testing.events import envelope
from consumer.testing.rehearsal import Rehearsal
from consumer.testing.results import Failed, Result, Unfinished

__all__ = ["Failed", "Rehearsal", "Result", "Unfinished", "envelope"]
