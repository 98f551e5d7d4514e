"""Run the doctor's checks when a long-running command starts.

By default they run in a background thread as soon as the servers respond, and each unsafe condition is logged once.
With ``strict``, the command starts only after the checks pass.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

from outbox.diagnostics.findings import Finding
from outbox.doctor.findings import dangerous, is_advisory, is_outage
from outbox.errors import NotStarted
from outbox.loggers import Logger
from outbox.retry import Stop

_log = Logger("outbox.startup")

#: Retry delays while a server is unavailable: initial, maximum in the background, and maximum in strict mode.
_INITIAL_DELAY_SECONDS, _MAX_DELAY_SECONDS, _MAX_STRICT_DELAY_SECONDS = 0.5, 30.0, 2.0
#: How long shutdown waits for a running check.
_SHUTDOWN_SECONDS = 0.2


class _TooLate(BaseException):
    """Abandons a check that has outlasted its service. Its log records would hide the error that ended the service."""


@contextlib.contextmanager
def startup_checks(check: Callable[[], list[Finding]], *, strict: bool, stopping: Stop) -> Iterator[None]:
    """Run the startup checks once: before the block if `strict`, otherwise concurrently with it.

    Args:
        check: Returns the findings, including those for unavailable servers.
        strict: Wait for unavailable servers, and do not enter the block on an unsafe condition.
        stopping: Set on shutdown.

    Raises:
        NotStarted: A strict check found an unsafe condition.
    """
    if strict:
        examine(check, strict=True, stopping=stopping)
        yield
        return
    ended = threading.Event()

    def check_in_time() -> list[Finding]:
        findings = check()
        if ended.is_set():
            raise _TooLate
        return findings

    def run() -> None:
        with contextlib.suppress(_TooLate):
            examine(check_in_time, strict=False, stopping=stopping)

    thread = threading.Thread(target=run, name="start-check", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join(_SHUTDOWN_SECONDS)
        ended.set()


def examine(check: Callable[[], list[Finding]], *, strict: bool, stopping: Stop) -> None:
    """Run the startup checks in this thread. Unless `strict`, findings and errors are only logged.

    Raises:
        NotStarted: A strict check found an unsafe condition.
    """
    if strict:
        if unsafe := _check_until_available(check, stopping, strict=True):
            found = "; ".join(f"{finding.code}: {finding.what} -> {finding.do}" for finding in unsafe)
            raise NotStarted(f"not started: unsafe configuration in strict mode (--strict): {found}")
        return
    try:
        _check_until_available(check, stopping, strict=False)
    except Exception:  # a broken check must not stop the process
        _log.exception("the startup check could not run; starting without it", extra={"action": "start_check_failed"})


def _log_finding(finding: Finding) -> None:
    """Log a problem that a startup check has found."""
    _log.warning(
        "startup check: %s: %s -> %s",
        finding.code,
        finding.what,
        finding.do,
        extra={"action": "start_danger", "code": finding.code},
    )


def _check_until_available(check: Callable[[], list[Finding]], stopping: Stop, *, strict: bool) -> list[Finding]:
    """Check until every server has responded, logging each unsafe condition once.

    If `strict`, return the first unsafe conditions immediately instead.
    """
    unsafe: dict[str, Finding] = {}
    logged: set[str] = set()
    waiting: set[str] = set()
    delay = _INITIAL_DELAY_SECONDS
    while not stopping.is_set():
        findings = check()
        for finding in findings:
            if dangerous(finding):
                unsafe.setdefault(finding.code, finding)
            if finding.code not in logged and (is_advisory(finding) or (dangerous(finding) and not strict)):
                logged.add(finding.code)
                _log_finding(finding)
        missing = [finding for finding in findings if is_outage(finding)]
        if not missing or (strict and unsafe):
            if not unsafe and not logged:
                _log.info("startup check passed", extra={"action": "start_checked"})
            break
        for finding in missing:
            if strict and finding.code not in waiting:
                waiting.add(finding.code)
                _log.warning(
                    "startup is delayed until the server is available: %s -> %s",
                    finding.what,
                    finding.do,
                    extra={"action": "start_waits"},
                )
        stopping.wait(delay)
        delay = min(2 * delay, _MAX_STRICT_DELAY_SECONDS if strict else _MAX_DELAY_SECONDS)
    return list(unsafe.values())
