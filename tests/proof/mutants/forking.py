"""Run work in a forked process that reports through a pipe."""

from __future__ import annotations

import gc
import json
import os
import select
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any


def forked(work: Callable[[Callable[[Any], None]], None], limit: Callable[[int], float]) -> Iterator[Any]:
    """Run `work` in a child and yield its messages. An integer message n sets the timeout to `limit(n)` seconds."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        status = 1
        try:
            os.close(reader)
            os.setsid()
            gc.disable()
            work(lambda output: _emit(writer, output))
            status = 0
        except BaseException as error:
            with suppress(OSError):
                _emit(writer, ["", f"{type(error).__name__}: {error}"])
        finally:
            os._exit(status)
    os.close(writer)
    seconds, rest = 60.0, b""
    try:
        while select.select([reader], [], [], seconds)[0] and (data := os.read(reader, 1 << 20)):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                output = json.loads(line)
                if isinstance(output, int):
                    seconds = limit(output)
                yield output
    finally:
        os.close(reader)
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)


def _emit(writer: int, output: Any) -> None:
    data = json.dumps(output).encode() + b"\n"
    while data:
        data = data[os.write(writer, data) :]
