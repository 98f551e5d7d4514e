"""Forward measurements from worker processes to the process that serves metrics.

They travel as datagrams over a socket pair created before the fork, so concurrent sends are atomic. Sending never
blocks: if the buffer is full, the measurement is dropped, so a slow reader cannot stall the workers.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final, NoReturn, get_args

import msgspec

from outbox.telemetry import Measurement, Observer, guarded

#: Maximum datagram size.
_BYTES: Final = 1 << 16
_KINDS: Final = {kind.__name__: kind for kind in get_args(Measurement)}


class Forwarder:
    """Both ends of the socket pair. Create it before forking."""

    def __init__(self) -> None:
        self._sending, self._receiving = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._sending.setblocking(False)

    def send(self, measurement: Measurement) -> None:
        """Send a measurement, or drop it if it does not fit. Usable as an observer."""
        data = msgspec.msgpack.encode((type(measurement).__name__, measurement))
        if len(data) <= _BYTES:
            with suppress(OSError):  # buffer full
                self._sending.send(data)

    def receive(self, observer: Observer) -> NoReturn:
        """Pass every received measurement to the observer."""
        observe = guarded(observer)
        while True:
            name, fields = msgspec.msgpack.decode(self._receiving.recv(_BYTES), type=tuple[str, msgspec.Raw])
            observe(msgspec.msgpack.decode(fields, type=_KINDS[name]))
