"""Public signal handling for programs that run a relay or worker."""

from outbox.cli.commands import stop_on_signals

__all__ = ["stop_on_signals"]
