"""Run the doctor's checks when a long-running command starts.

By default they run in a background thread as soon as the servers respond, and each unsafe condition is logged once.
With ``strict``, the command starts only after the checks pass.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator

from outbox.doctor import Finding, away, dangerous
from outbox.errors import NotStarted
from outbox.retry import Stop

_log = logging.getLogger("outbox.startup")

#: Retry delays while a server is unavailable: initial, maximum in the background, and maximum in strict mode.
_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS, _WAITING_PAUSE_SECONDS = 0.5, 30.0, 2.0
#: How long shutdown waits for a running check.
_LAST_WORDS_SECONDS = 0.2


@contextlib.contextmanager
def examined(look: Callable[[], list[Finding]], *, strict: bool, stopping: Stop) -> Iterator[None]:
    """Run the startup checks once: before the block if `strict`, otherwise concurrently with it.

    Args:
        look: Returns the findings, including those for unavailable servers.
        strict: Wait for unavailable servers, and do not enter the block on an unsafe condition.
        stopping: Set on shutdown.

    Raises:
        NotStarted: A strict check found an unsafe condition.
    """
    if strict:
        examine(look, strict=True, stopping=stopping)
        yield
        return
    looking = threading.Thread(
        target=examine, args=(look,), kwargs={"strict": False, "stopping": stopping}, name="start-check", daemon=True
    )
    looking.start()
    try:
        yield
    finally:
        stopping.set()
        looking.join(_LAST_WORDS_SECONDS)


def examine(look: Callable[[], list[Finding]], *, strict: bool, stopping: Stop) -> None:
    """Run the startup checks in this thread. Unless `strict`, findings and errors are only logged.

    Raises:
        NotStarted: A strict check found an unsafe condition.
    """
    if strict:
        if dangers := _look(look, stopping, strict=True):
            found = "; ".join(f"{finding.code}: {finding.what} -> {finding.do}" for finding in dangers)
            raise NotStarted(f"not started, since it is to be strict (--strict) and there is danger: {found}")
        return
    try:
        _look(look, stopping, strict=False)
    except Exception:  # a broken check must not stop the process
        _log.exception("the check at the start failed", extra={"action": "start_check_failed"})


def _look(look: Callable[[], list[Finding]], stopping: Stop, *, strict: bool) -> list[Finding]:
    """Check until every server has responded, logging each unsafe condition once.

    If `strict`, return the first unsafe conditions immediately instead.
    """
    told: dict[str, Finding] = {}
    waiting: set[str] = set()
    pause = _PAUSE_SECONDS
    while not stopping.is_set():
        findings = look()
        for finding in findings:
            if dangerous(finding) and finding.code not in told:
                told[finding.code] = finding
                if not strict:
                    _log.warning(
                        "start check: %s: %s -> %s", finding.code, finding.what, finding.do,
                        extra={"action": "start_danger", "code": finding.code},
                    )  # fmt: skip
        missing = [finding for finding in findings if away(finding)]
        if not missing or (strict and told):
            if not told:
                _log.info("start check: no danger found", extra={"action": "start_checked"})
            break
        for finding in missing:
            if strict and finding.code not in waiting:
                waiting.add(finding.code)
                _log.warning(
                    "start check waits, nothing is started before: %s", finding.what, extra={"action": "start_waits"}
                )
        stopping.wait(pause)
        pause = min(2 * pause, _WAITING_PAUSE_SECONDS if strict else _LONGEST_PAUSE_SECONDS)
    return list(told.values())
