"""Run `short_days` in a process that leaks a resource when it receives that resource's signal."""

import os
import signal
import socket
import threading

from tests.faults.soak.endurance import short_days

#: The library handles none of these signals.
MEMORY = signal.SIGUSR1
DESCRIPTORS = signal.SIGUSR2
SOCKETS = signal.SIGWINCH
THREADS = signal.SIGURG
_leaked = []


def _leak_memory(*_):
    _leaked.append(os.urandom(20 * 1024**2))


def _leak_descriptors(*_):
    for _ in range(10):
        os.open(os.devnull, os.O_RDONLY)


def _leak_sockets(*_):
    for _ in range(10):
        _leaked.append(socket.socket())


def _leak_threads(*_):
    for _ in range(10):
        threading.Thread(target=threading.Event().wait, daemon=True).start()


if __name__ == "__main__":
    signal.signal(MEMORY, _leak_memory)
    signal.signal(DESCRIPTORS, _leak_descriptors)
    signal.signal(SOCKETS, _leak_sockets)
    signal.signal(THREADS, _leak_threads)
    short_days.main()
