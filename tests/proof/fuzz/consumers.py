"""The consumer of the live stage, whose handlers commit. Importing this module requires DATABASE_URL."""

from __future__ import annotations

import os

from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject
from tests.proof.fuzz.live import REFUSED
from tests.support.committing_service import CommittingService
from tests.support.relay_harness import LATEST, TOPIC, ledger, note


def refuse(event: Envelope, session: Session) -> None:
    note(event, session)
    raise Reject("refused after its write")


_service = CommittingService("psycopg", os.environ["DATABASE_URL"])
consumer = Consumer(ledger.name, topics=[TOPIC], database=_service.database)
consumer.on("credited", order=Order.ANY)(_service.handler(note))
consumer.on(LATEST, order=Order.LATEST)(_service.handler(note))
consumer.on(REFUSED, order=Order.ANY)(_service.handler(refuse))
