"""Payloads are decoded to the type that the handler declares."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pydantic
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from tests.consumer.processing.invocation import (
    Failures,
    delivery,
)
from tests.consumer.processing.invocation import engine as engine


@dataclass
class Payment:
    amount: Decimal
    payer: str = "somebody"


class Refund(pydantic.BaseModel):
    amount: Decimal


def test_typed_payloads_are_decoded_and_mismatches_dead_lettered(
    engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[Any] = []
    consumer = Consumer("kinds", topics=["accounts"])

    @consumer.on("paid")
    def paid(event: Envelope[Payment], session: Session) -> None:
        seen.append(event.payload)

    @consumer.on("refunded")
    async def refunded(event: Envelope[Refund], session: AsyncSession) -> None:
        seen.append(event.payload)

    @consumer.on_batch("paid.often")
    def paid_often(events: list[Envelope[Payment]], session: Session) -> None:
        seen.append(sum(event.payload.amount for event in events))

    good, bad = '{"amount": "0.10"}', '{"amount": "0.10", "payer": 9007199254740881}'
    batch = [
        delivery("paid", good),
        delivery("paid", bad),
        delivery("refunded", good),
        delivery("refunded", "9007199254740881"),
    ]
    batch += [delivery("paid.often", good), delivery("paid.often", bad), delivery("paid.often", good)]
    applied, dead = Outcome.APPLIED, Outcome.DEAD
    processor = Processor(consumer, engine)
    assert processor.process(batch) == [applied, dead, applied, dead, applied, dead, applied]
    assert seen == [Payment(Decimal("0.10")), Refund(amount=Decimal("0.10")), Decimal("0.20")]
    assert Failures(engine).dead == [
        ("payload", "payload.payer: Expected `str`, got `int`"),
        ("payload", "payload: model_type"),
        ("payload", "payload.payer: Expected `str`, got `int`"),
    ]
    assert "9007199254740881" not in caplog.text
    assert processor.process(batch) == [Outcome.DUPLICATE] * 7
