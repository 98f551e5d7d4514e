"""Track the streams that the relay cannot publish to."""

from __future__ import annotations

from collections.abc import Collection

from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.telemetry import StreamFailed
from outbox.telemetry.repeats import Throttle

_log = Logger("outbox.relay")

#: Interval between repeated warnings about a failing stream.
_REMIND_SECONDS = 30.0


class StreamFailures:
    """The current error of each failing stream."""

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self.codes: dict[str, str] = {}  # error code per failing stream
        self._throttle = Throttle(_REMIND_SECONDS)
        self.uninspectable: set[str] = set()  # successful publishing does not clear these streams' failures

    @property
    def foreign(self) -> list[str]:
        """The streams that fail because another outbox owns them."""
        return [name for name, code in self.codes.items() if code == "OtherOutbox"]

    def record(self, name: str, error: TransportError) -> None:
        """Record a failure. An unchanged error is logged once per `_REMIND_SECONDS`."""
        if self._throttle.allows(name) or self.codes.get(name) != error.code:
            _log.warning(
                "cannot publish to stream %s (its events remain in the outbox and are retried): %s",
                name,
                error,
                extra={"action": "stream_failed", "stream": name},
            )
        if error.code == "OOM":  # the memory check misses a server that hides its usage, and a batch that fills it
            self._context.transport.lists.drop_results()
        self.codes[name] = error.code
        self._context.observe(StreamFailed(name, error.code))

    def clear(self, name: str) -> None:
        """Record that a stream has recovered."""
        if name not in self.uninspectable:
            self.codes.pop(name, None)

    def retain(self, names: Collection[str]) -> None:
        """Discard the failures of all other streams."""
        self.codes = {name: code for name, code in self.codes.items() if name in names}
        self.uninspectable.intersection_update(names)
