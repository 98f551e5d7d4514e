"""Handlers and fixtures for retry tests."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Retry
from consumer.processing.outcomes import Outcome
from consumer.worker import Worker
from tests.support.wallet import (
    Database,
    credit,
    wallet,
)

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@pytest.fixture
def start(start: Callable[..., Worker]) -> Callable[..., Worker]:
    return partial(start, claim_seconds=60)


class FailingHandler:
    """A handler that writes its effect and then raises the given error."""

    def __init__(self, error: BaseException | None = None) -> None:
        self.error = error
        self.started: list[Envelope] = []

    def __call__(self, event: Envelope, session: Session) -> None:
        self.started.append(event)
        credit(event, session)
        if self.error:
            raise self.error


def fails(handler: Any, retry: Retry | None = None, **options: Any) -> Consumer:
    consumer = wallet()
    consumer.on("bad", retry=retry, **options)(handler)
    return consumer


def failing(database: Database) -> tuple[str, int, int, int]:
    found: tuple[str, int, int, int] = database.one(
        "SELECT reason, attempts, tries, starts FROM public.message_failures"
    )
    return found
