"""Longer values for the fixed timeouts of diagnostic commands, which a busy machine can exceed."""

from __future__ import annotations

import pytest

_TIMEOUTS = (
    "outbox.diagnostics.monitoring.REDIS_TIMEOUT_SECONDS",
    "outbox.diagnostics.connections.REDIS_TIMEOUT_SECONDS",
    "outbox.doctor.examination._POOLER_SECONDS",
)


@pytest.fixture(autouse=True)
def long_diagnostic_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Applies to the test process. A test that expects one of these timeouts sets it again."""
    for name in _TIMEOUTS:
        monkeypatch.setattr(name, 30.0)
