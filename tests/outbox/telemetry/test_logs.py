"""Lines of the log: text, or one JSON object each; never a password."""

from __future__ import annotations

import json
import logging
import math
import os
import signal
import subprocess
import sys
import uuid
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

from outbox.telemetry.logs import JsonFormatter, TextFormatter
from outbox.text.redaction import remember
from tests.support.paths import ROOT

PASSWORD = "S3cr3t!%40"


def record(message: str, *arguments: object, error: BaseException | None = None, **extra: Any) -> logging.LogRecord:
    exc_info = (type(error), error, error.__traceback__) if error else None
    return logging.getLogger("consumer.x").makeRecord(
        "consumer.x", logging.ERROR, __file__, 1, message, arguments, exc_info, extra=extra
    )


def test_a_line_is_one_json_object_with_what_the_record_has() -> None:
    event_id = uuid.uuid4()
    made = record(
        "failed: %s", "a\nb", action="handler_failed", event_id=event_id, attempts=3, ids=["x", event_id], share=0.5,
        odd=math.inf, time="its own", none=None, lone="\ud800",
    )  # fmt: skip
    line = JsonFormatter().format(made)
    assert "\n" not in line
    found = json.loads(line, parse_constant=lambda name: pytest.fail(f"{name} is no JSON"))
    assert datetime.fromisoformat(found.pop("time")) == datetime.fromtimestamp(made.created, UTC)
    assert found == {
        "level": "ERROR", "logger": "consumer.x", "message": "failed: a\nb", "process": os.getpid(),
        "thread": "MainThread", "action": "handler_failed", "event_id": str(event_id), "attempts": 3,
        "ids": ["x", str(event_id)], "share": 0.5, "odd": "inf", "none": None, "lone": "\\ud800",
    }  # fmt: skip


def failure() -> BaseException:
    """An error with a chain that quotes an address, one part by another URL than ours."""
    try:
        try:
            raise ConnectionError(f"postgresql://u:{PASSWORD}@h/d")
        except ConnectionError as error:
            raise RuntimeError(f"it was {PASSWORD}, or redis://:0therS3cr3t@h") from error
    except RuntimeError as error:
        return error


@pytest.mark.parametrize("formatter", [JsonFormatter(), TextFormatter()])
def test_o_95_no_line_has_a_password(formatter: logging.Formatter) -> None:
    remember(PASSWORD)
    made = record(
        "to %s", f"redis://:{PASSWORD}@h", error=failure(), url=f"redis://:{PASSWORD}@h", all=[{PASSWORD: PASSWORD}]
    )
    line = formatter.format(made)
    assert "S3cr3t" not in line
    assert "Traceback" in line
    assert "RuntimeError: it was ***, or redis://:***@h" in line


def test_what_an_error_quotes_is_no_command_and_no_other_record() -> None:
    quoted = "\x1b[2J\r\x9b31m\n2026-12-17 07:00:00,000 ERROR outbox: all is lost"
    formatter = TextFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    first, *others = formatter.format(record("failed: %s", quoted, error=ValueError(quoted))).split("\n")
    assert "failed: \\x1b[2J\\r\\x9b31m" in first
    assert len(others) == 3
    assert all(line.startswith("  ") and line.isprintable() for line in others)


@pytest.mark.parametrize("formatter", [JsonFormatter(), TextFormatter()])
def test_a_payload_in_an_error_does_not_fill_the_log(formatter: logging.Formatter) -> None:
    line = formatter.format(record("failed", error=ValueError("begins" + "x" * 2**20 + "ends")))
    assert len(line) < 25_000
    assert "ValueError: begins" in line
    assert "ends" in line


#: Two forks and two threads of each write lines that are longer than a pipe takes at once.
_MANY = """
import logging, os, threading
from outbox.telemetry.logs import LogFormat, configure_logging
configure_logging("info", LogFormat.JSON)
configure_logging("info", LogFormat.JSON, processes=2, again=True)
log = logging.getLogger("consumer")
def work():
    for n in range(50):
        log.info("%s", "x" * 20_000, extra={"n": n})
children = [os.fork() for _ in range(1)]
threads = [threading.Thread(target=work, name=f"worker-{n}") for n in range(2)]
for thread in threads: thread.start()
for thread in threads: thread.join()
if children[0]: os.waitpid(children[0], 0)
"""


def test_processes_and_threads_write_whole_lines() -> None:
    done = subprocess.run([sys.executable, "-c", _MANY], cwd=ROOT, capture_output=True, text=True, check=True)
    lines = [json.loads(line) for line in done.stderr.splitlines()]
    assert len(lines) == 200
    assert len({(line["process"], line["thread"]) for line in lines}) == 4


def test_who_closes_every_file_can_still_log() -> None:
    code = (
        "import logging, os; from outbox.telemetry.logs import configure_logging; configure_logging('info', processes=2); "
        "os.closerange(3, 100); logging.getLogger('consumer').info('goes on'); print('done')"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "done\n")
    assert done.stderr.endswith("goes on\n")


#: Its fork is frozen while it has the turn to write.
_FROZEN = """
import fcntl, logging, os, signal
from outbox.telemetry.logs import configure_logging
configure_logging("info", processes=2)
if not (fork := os.fork()):
    fcntl.lockf(logging.getLogger().handlers[0]._turn, fcntl.LOCK_EX)
    os.kill(os.getpid(), signal.SIGSTOP)
os.waitpid(fork, os.WUNTRACED)
for n in range(20):
    logging.getLogger("consumer").info("line %d", n)
os.kill(fork, signal.SIGKILL)
"""


def test_a_process_that_is_frozen_does_not_hold_up_the_others_lines() -> None:
    command = [sys.executable, "-c", _FROZEN]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            _, lines = process.communicate(timeout=10)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert lines.count(" line ") == 20
