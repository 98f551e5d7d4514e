"""The application's log handlers cannot interrupt a relay or a worker."""

import logging
import re

import pytest

from outbox.loggers import Logger
from tests.support.paths import ROOT


class FailingHandler(logging.Handler):
    def emit(self, record):
        raise ConnectionError("cannot reach postgresql://shop:hunter22@db/shop")


@pytest.fixture
def log(monkeypatch):
    logger = Logger("outbox.test")
    monkeypatch.setattr(logger.logger, "handlers", [])
    return logger


def test_error_of_a_handler_is_printed_on_one_line_with_the_message(log, capsys):
    log.logger.addHandler(FailingHandler())
    log.warning("key %s is late", "a\n\x1b[2J")
    [line] = capsys.readouterr().err.splitlines()
    assert "ConnectionError" in line
    assert re.search("key a .* is late$", line)
    assert "hunter22" not in line
    assert "\x1b" not in line


def test_record_has_its_caller_and_fields(log, caplog, capsys):
    try:
        raise KeyError
    except KeyError:
        log.exception("%d failed", 3, extra={"action": "failed"})
    log.log(logging.WARNING, "100%")
    failed, other = caplog.records
    assert (failed.getMessage(), failed.action, failed.exc_info[0]) == ("3 failed", "failed", KeyError)
    assert {failed.funcName, other.funcName} == {"test_record_has_its_caller_and_fields"}
    assert capsys.readouterr().err == ""


def test_no_module_logs_through_a_plain_logger():
    plain_logger = re.compile(r"log = logging\.getLogger\(|getLogger\(.*\)\.(debug|info|warning|error|log)\(")
    files = [file for package in ("outbox", "consumer") for file in (ROOT / package).rglob("*.py")]
    assert [file for file in files if plain_logger.search(file.read_text())] == []
