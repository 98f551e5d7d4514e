"""Public functions for comparing the outbox with the ledger."""

from consumer.operations.reconcile import Found, Report, reconcile

__all__ = ["Found", "Report", "reconcile"]
