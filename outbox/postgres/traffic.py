"""The bytes that a TCP connection has carried, as Linux counts them."""

from __future__ import annotations

import socket
import struct
import sys
from typing import NamedTuple

#: Fields of ``struct tcp_info`` since Linux 4.19: bytes_received, notsent_bytes, bytes_sent and bytes_retrans.
_TCP_INFO = struct.Struct("=128xQ8xI52xQQ")


class Traffic(NamedTuple):
    received: int
    sent: int
    unsent: int  # still in the kernel's buffer


def read_traffic(fileno: int) -> Traffic | None:
    """Return a connection's totals, or None for a Unix socket and on other systems."""
    if sys.platform != "linux":
        return None
    # Unlike socket.socket, this type runs no Python code, in which a timeout could close the borrowed descriptor.
    borrowed = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM, 0, fileno)
    try:
        info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        received, unsent, sent, retransmitted = _TCP_INFO.unpack(info)
        return Traffic(received, sent - retransmitted, unsent)
    except (OSError, struct.error):
        return None
    finally:
        borrowed.detach()
