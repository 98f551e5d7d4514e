"""The commands' logging combined with the application's own configuration."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from pathlib import Path

import httpx
import httpx2
import pytest

from outbox.telemetry.logs import LogFormat, configure_logging, install_console_handler
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.waiting import eventually

APPLICATION = """
import logging.config
from consumer import Consumer

logging.config.dictConfig({
    "version": 1,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "app.log"}},
    "root": {"handlers": ["file"]},
})
app = Consumer("app", topics=["accounts"])
app.on("credited")(lambda event, session: None)
"""


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--concurrency", "2"], ["--processes", "2"]], ids=" ".join)
def test_run_keeps_the_application_handlers(
    options: list[str], database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    file = tmp_path / "app.log"
    file.touch()
    environment = {
        "DATABASE_URL": database_url,
        "REDIS_URL": redis_url,
        "OUTBOX_KEY_PREFIX": prefix,
        "PYTHONPATH": f"{ROOT}:{tmp_path}",
    }
    command = [sys.executable, "-m", "consumer", "run", "app:app", *options]
    errors = tmp_path / "stderr"
    with (
        errors.open("w") as stderr,
        Child(command, env=os.environ | environment, cwd=tmp_path, stderr=stderr) as process,
    ):
        try:
            # SIGTERM ends the startup checks at once, even between two handlers of one record.
            eventually(lambda: all("startup check" in each.read_text() for each in (file, errors)))
            process.terminate()
            process.wait(timeout=60)
        finally:
            process.kill()
    console = errors.read_text()
    first = next(line for line in file.read_text().splitlines() if "startup check" in line)
    assert file.read_text().count(first) == console.count(first) == 1
    assert console.count("action=consumer_stopped") == 1
    assert ("consumer app stopped" in file.read_text()) == ("--processes" not in options)  # the supervisor logs it


def add_console(monkeypatch: pytest.MonkeyPatch, logger_name: str, level: int = logging.NOTSET) -> logging.Handler:
    handler, logger = logging.StreamHandler(), logging.getLogger(logger_name)
    handler.setFormatter(logging.Formatter("application: %(message)s"))
    handler.setLevel(level)
    monkeypatch.setattr(logger, "handlers", [*logger.handlers, handler])
    return handler


@pytest.mark.parametrize("logger_name", ["", "consumer", "consumer.process"])
def test_each_record_reaches_the_console_once(
    logger_name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    configure_logging("info")
    install_console_handler(LogFormat.TEXT, threads=2)
    add_console(monkeypatch, logger_name, logging.ERROR).addFilter(lambda record: record.msg != "filtered")
    log = logging.getLogger("consumer.process")
    log.error("accepted")
    log.info("low")
    log.error("filtered")
    accepted, low, filtered = capsys.readouterr().err.splitlines()
    assert accepted == "application: accepted"
    assert low.endswith("[MainThread] low")
    assert filtered.endswith("[MainThread] filtered")


def test_json_replaces_the_root_console_handler(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    add_console(monkeypatch, "")
    configure_logging("info", LogFormat.JSON)
    logging.getLogger("consumer").info("once")
    assert json.loads(capsys.readouterr().err)["message"] == "once"


WARNINGS = """
import logging.config, warnings
from outbox.telemetry.logs import LogFormat, configure_logging, install_console_handler

configure_logging("info", LogFormat.JSON)
warnings.warn("during the import")
logging.config.dictConfig({"version": 1})  # disables the existing loggers
install_console_handler(LogFormat.JSON)
warnings.warn("in a handler")
"""


@pytest.mark.long
def test_python_warnings_are_json_records() -> None:
    """The test needs its own interpreter, because pytest intercepts warnings."""
    done = subprocess.run([sys.executable, "-c", WARNINGS], cwd=ROOT, capture_output=True, text=True, check=True)
    first, second = map(json.loads, done.stderr.splitlines())
    assert "during the import" in first["message"]
    assert "in a handler" in second["message"]


@pytest.mark.parametrize("client", [httpx, httpx2], ids=lambda module: module.__name__)
@pytest.mark.parametrize("own_level", [None, "before", "after"])
def test_http_client_logs_urls_only_if_the_application_sets_its_level(client, own_level, capsys):
    logger = logging.getLogger(client.__name__)
    logger.setLevel(logging.INFO if own_level == "before" else logging.NOTSET)
    configure_logging("debug")
    if own_level == "after":
        logger.setLevel(logging.INFO)
    install_console_handler(LogFormat.TEXT)
    with client.Client(transport=client.MockTransport(lambda _: client.Response(204))) as session:
        session.post("http://127.0.0.1/hooks/made-up-token")
    logging.getLogger("shop").info("delivered")
    output = capsys.readouterr().err
    assert "delivered" in output
    assert ("made-up-token" in output) == bool(own_level)


@pytest.mark.parametrize(("level", "expected"), [("info", logging.WARNING), ("error", logging.ERROR)])
def test_level_of_urllib3(level, expected):
    """It logs both URLs of a redirect at INFO."""
    logging.getLogger("urllib3").setLevel(logging.NOTSET)
    configure_logging(level)
    assert logging.getLogger("urllib3.poolmanager").getEffectiveLevel() == expected
