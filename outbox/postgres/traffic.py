"""The bytes that a TCP connection has carried, as Linux counts them."""

from __future__ import annotations

import socket
import struct
import sys
from typing import NamedTuple

#: ``tcpi_bytes_received``, ``tcpi_bytes_sent`` and ``tcpi_bytes_retrans`` in ``struct tcp_info``, since Linux 4.19.
_TCP_INFO = struct.Struct("=128xQ64xQQ")


class Traffic(NamedTuple):
    received: int
    sent: int


def read_traffic(fileno: int) -> Traffic | None:
    """Return a connection's totals, or None for a Unix socket and on other systems."""
    if sys.platform != "linux":
        return None
    # Unlike socket.socket, this type runs no Python code, in which a timeout could close the borrowed descriptor.
    borrowed = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM, 0, fileno)
    try:
        info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        received, sent, retransmitted = _TCP_INFO.unpack(info)
        return Traffic(received, sent - retransmitted)
    except (OSError, struct.error):
        return None
    finally:
        borrowed.detach()
