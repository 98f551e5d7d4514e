"""Forward every event of a topic to an HTTP endpoint.

    WEBHOOK_URL=https://example.com/events consumer run examples.webhook:app

A request may be repeated after a crash or a timeout, so the receiver must deduplicate by ``Idempotency-Key``.
"""

from __future__ import annotations

import os
from http import HTTPStatus
from urllib.parse import quote

import httpx
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Reject, RetryLater

app = Consumer("webhook", topics=["orders"])
client = httpx.Client(timeout=10)


@app.on("*")
def forward(event: Envelope, _session: Session) -> None:
    response = client.post(
        os.environ["WEBHOOK_URL"],
        content=event.data,
        headers={"Idempotency-Key": str(event.id), "Event-Type": quote(event.type), "Content-Type": event.content_type},
    )
    if response.status_code in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
        raise RetryLater(response.headers.get("Retry-After", 30))
    if response.is_client_error:
        raise Reject(f"the endpoint responded with {response.status_code}")
    if not response.is_success:  # retried with backoff; the message omits the URL, which may contain a secret
        raise RuntimeError(f"the endpoint responded with {response.status_code}")
