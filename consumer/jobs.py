"""Public function for cancelling a job."""

from consumer.operations.jobs import Cancelled, cancel

__all__ = ["Cancelled", "cancel"]
