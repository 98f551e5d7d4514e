"""Detect monkey patching by gevent and eventlet, which an application may apply when it is imported."""

from __future__ import annotations

import select
import sys

from outbox.errors import SettingsError
from outbox.loggers import Logger

_log = Logger("consumer")

#: Per library: its patching module, the function that reports a patch, and the patches that break the handler watchdog.
_PATCHERS = {
    "gevent": ("gevent.monkey", "is_module_patched", ("threading", "queue")),
    "eventlet": ("eventlet.patcher", "is_monkey_patched", ("thread",)),
}
_REMEDY = "apply the patch in the web server's entry point, not in a module that the consumer imports"


def check_monkey_patching() -> None:
    """Refuse patches that prevent consuming, and warn about those that only affect timeouts.

    Raises:
        SettingsError: The consumer cannot run in the patched process.
    """
    if not hasattr(select, "poll"):
        raise SettingsError(f"the consumer requires select.poll, which eventlet.monkey_patch() removes; {_REMEDY}")
    for library, (module, is_patched, patches) in _PATCHERS.items():
        if module in sys.modules and any(map(getattr(sys.modules[module], is_patched), patches)):
            _log.warning(
                "%s has patched the standard library: timeout_seconds cannot interrupt handlers, and a slow query can "
                "block the whole process; %s",
                library,
                _REMEDY,
                extra={"action": "monkey_patched"},
            )
