"""Publish newly sealed batches.

This runs while the sealing thread uses the PostgreSQL connection, so it must not query the database.
"""

from __future__ import annotations

from collections.abc import Sequence

from outbox import clock
from outbox.errors import TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.relay.backpressure import Backpressure
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.failures import StreamFailures
from outbox.relay.sealer import EncodedBatch
from outbox.relay.streams import Stream, Streams
from outbox.telemetry import Published
from outbox.transport import Marker, Part

_log = Logger("outbox.relay")


class Publisher:
    """Publishes to streams whose marker has the expected value (compare-and-set)."""

    def __init__(
        self,
        context: RelayContext,
        streams: Streams,
        epochs: EpochTracker,
        backpressure: Backpressure,
        failures: StreamFailures,
    ) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._backpressure = backpressure
        self._failures = failures
        self._has_published = False

    def publish(self, sealed: Sequence[EncodedBatch]) -> None:
        """Publish newly sealed batches to the streams that are up to date. Other streams catch up later.

        The batches are pipelined in one round trip. Each expects its predecessor's marker, so it is rejected if the
        predecessor failed.

        Raises:
            TransportUnavailable: Redis is unavailable for every stream, so sealing should stop.
        """
        started = clock.monotonic()
        parts = self._advance_streams(sealed)
        if not parts:
            return
        try:
            replies = self._context.transport.publish(parts)
        except TransportError:
            for part in parts:
                self._streams[part.stream].current = False
            raise
        unavailable: dict[str, TransportUnavailable] = {}
        for part, reply in zip(parts, replies, strict=True):
            stream = self._streams[part.stream]
            if reply == part.marker:
                stream.marker = reply
                self._failures.clear(part.stream)
                self._backpressure.count(part)
                self._context.counts.published += part.events
                self._report_published(part, started)
                continue
            stream.current = False
            self._context.marker_check.trigger()
            if isinstance(reply, TransportError):
                self._failures.record(part.stream, reply)
                if isinstance(reply, TransportUnavailable):
                    unavailable[part.stream] = reply
        if unavailable.keys() == {part.stream for part in parts}:
            raise next(iter(unavailable.values()))

    def _advance_streams(self, sealed: Sequence[EncodedBatch]) -> list[Part]:
        """Record each stream's newest batch, and return the parts to publish to the streams that are up to date."""
        parts: list[Part] = []
        preceding: dict[str, Marker] = {}
        for encoded in sealed:
            marker = self._epochs.marker(encoded.batch)
            for share, runs in encoded.parts:
                stream = self._streams.setdefault(share.stream, Stream(current=True))
                if stream.current:
                    expected = preceding.get(share.stream, stream.marker)
                    parts.append(self._epochs.part(share, expected, marker, runs))
                    preceding[share.stream] = marker
                stream.seq = marker.seq
                stream.token = marker.token
        return parts

    def _report_published(self, part: Part, started: float) -> None:
        if not self._has_published:
            self._has_published = True
            _log.info(
                "published the first batch since startup to stream %s (events: %d)",
                part.stream,
                part.events,
                extra={"action": "first_published", "stream": part.stream, "events": part.events},
            )
        seconds = clock.monotonic() - started
        self._context.observe(Published(part.stream, part.marker.seq, part.events, repair=False, seconds=seconds))
