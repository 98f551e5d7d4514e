"""Public log formatters."""

from outbox.telemetry.logs import JsonFormatter, TextFormatter

__all__ = ["JsonFormatter", "TextFormatter"]
