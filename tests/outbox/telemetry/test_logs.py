"""Text and JSON log output, redaction, and logging from several processes."""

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


def test_json_line_contains_all_record_fields() -> None:
    event_id = uuid.uuid4()
    entry = record(
        "failed: %s",
        "a\nb",
        action="handler_failed",
        event_id=event_id,
        attempts=3,
        ids=["x", event_id],
        share=0.5,
        odd=math.inf,
        time="its own",
        none=None,
        lone="\ud800",
    )
    line = JsonFormatter().format(entry)
    assert "\n" not in line
    fields = json.loads(line, parse_constant=lambda name: pytest.fail(f"{name} is no JSON"))
    assert datetime.fromisoformat(fields.pop("time")) == datetime.fromtimestamp(entry.created, UTC)
    assert fields == {
        "level": "ERROR",
        "logger": "consumer.x",
        "message": "failed: a\nb",
        "process": os.getpid(),
        "thread": "MainThread",
        "action": "handler_failed",
        "event_id": str(event_id),
        "attempts": 3,
        "ids": ["x", str(event_id)],
        "share": 0.5,
        "odd": "inf",
        "none": None,
        "lone": "\\ud800",
    }


def failure() -> BaseException:
    """Return a chained exception that quotes a registered and an unregistered password."""
    try:
        try:
            raise ConnectionError(f"postgresql://u:{PASSWORD}@h/d")
        except ConnectionError as error:
            raise RuntimeError(f"it was {PASSWORD}, or redis://:0therS3cr3t@h") from error
    except RuntimeError as error:
        return error


@pytest.mark.parametrize("formatter", [JsonFormatter(), TextFormatter()])
def test_passwords_are_redacted(formatter: logging.Formatter) -> None:
    remember(PASSWORD)
    entry = record(
        "to %s", f"redis://:{PASSWORD}@h", error=failure(), url=f"redis://:{PASSWORD}@h", all=[{PASSWORD: PASSWORD}]
    )
    line = formatter.format(entry)
    assert "S3cr3t" not in line
    assert "Traceback" in line
    assert "RuntimeError: it was ***, or redis://:***@h" in line


def test_quoted_text_cannot_control_the_terminal_or_forge_a_record() -> None:
    quoted = "\x1b[2J\r\x9b31m\n2026-12-17 07:00:00,000 ERROR outbox: all is lost"
    formatter = TextFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    first, *others = formatter.format(record("failed: %s", quoted, error=ValueError(quoted))).split("\n")
    assert "failed: \\x1b[2J\\r\\x9b31m" in first
    assert len(others) == 3
    assert all(line.startswith("  ") and line.isprintable() for line in others)


@pytest.mark.long
@pytest.mark.parametrize("formatter", [JsonFormatter(), TextFormatter()])
def test_long_exception_is_truncated(formatter: logging.Formatter) -> None:
    line = formatter.format(record("failed", error=ValueError("begins" + "x" * 2**20 + "ends")))
    assert len(line) < 25_000
    assert "ValueError: begins" in line
    assert "ends" in line


#: Two processes with two threads each write lines longer than an atomic pipe write.
_CONCURRENT_WRITERS = """
import logging, os, threading
from outbox.telemetry.logs import LogFormat, configure_logging, install_console_handler
configure_logging("info", LogFormat.JSON)
install_console_handler(LogFormat.JSON, processes=2)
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


@pytest.mark.long
def test_processes_and_threads_write_whole_lines() -> None:
    result = subprocess.run(
        [sys.executable, "-c", _CONCURRENT_WRITERS], cwd=ROOT, capture_output=True, text=True, check=True
    )
    lines = [json.loads(line) for line in result.stderr.splitlines()]
    assert len(lines) == 200
    assert len({(line["process"], line["thread"]) for line in lines}) == 4


@pytest.mark.long
def test_logging_survives_closed_file_descriptors() -> None:
    code = (
        "import logging, os; from outbox.telemetry.logs import LogFormat, configure_logging, install_console_handler; "
        "configure_logging('info'); install_console_handler(LogFormat.TEXT, processes=2); "
        "os.closerange(3, 100); logging.getLogger('consumer').info('still logging'); print('done')"
    )
    result = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, "done\n")
    assert result.stderr.endswith("still logging\n")


#: The child is stopped while it holds the log lock. Waiting for the lock on every line would take 400 seconds.
_FROZEN = """
import fcntl, logging, os, signal
from outbox.telemetry.logs import LogFormat, configure_logging, install_console_handler
from outbox.telemetry import logs
logs._LOCK_TIMEOUT_SECONDS = 0.2
configure_logging("info")
install_console_handler(LogFormat.TEXT, processes=2)
if not (fork := os.fork()):
    fcntl.lockf(logging.getLogger().handlers[0]._lock_file, fcntl.LOCK_EX)
    os.kill(os.getpid(), signal.SIGSTOP)
os.waitpid(fork, os.WUNTRACED)
for n in range(2000):
    logging.getLogger("consumer").info("line %d", n)
os.kill(fork, signal.SIGKILL)
"""


@pytest.mark.long
def test_frozen_lock_holder_does_not_block_logging() -> None:
    command = [sys.executable, "-c", _FROZEN]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            _, lines = process.communicate(timeout=60)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert lines.count(" line ") == 2000
