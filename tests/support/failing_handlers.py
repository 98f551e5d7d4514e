"""Helpers for tests of failing handlers."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from consumer import Consumer
from consumer.processing.outcomes import Outcome
from outbox.transport import Delivery
from tests.support.wallet import deliveries, entry, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


def bad(handler: Any, **options: Any) -> Consumer:
    """A consumer that passes events of type ``bad`` to this handler and credits the others."""
    consumer = wallet()
    consumer.on("bad", **options)(handler)
    return consumer


def three(kind: str = "bad") -> list[Delivery]:
    """Return three events in processing order. The second has the given type."""
    return deliveries(entry(subject="A"), entry(kind, subject="B"), entry(subject="C"))


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the actions of logged errors."""
    return [r.action for r in caplog.records if r.levelno >= logging.ERROR and not r.name.startswith("sqlalchemy")]  # type: ignore[attr-defined]
