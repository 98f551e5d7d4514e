"""The error that this package raises."""

from __future__ import annotations


class EmbeddedServerError(RuntimeError):
    """A server was not found, failed to start, or is in the wrong state for the operation."""
