"""Email a receipt: ``consumer run examples.effects.mail:shop`` and ``consumer run examples.effects.mail:mailer``.

The order and its receipt job commit together. SMTP cannot report whether an earlier attempt was accepted, so the
email is sent at least once. Its Message-ID is stable, which lets many mailboxes hide duplicates.
"""

from __future__ import annotations

import os
import smtplib
from email.message import EmailMessage

from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Reject, Retry
from examples.effects.models import Order
from outbox import Job, record

shop = Consumer("shop", topics=["orders"])
# An outage is not caused by the job, so it does not count as an attempt.
retry_outages = Retry(retry_on=(ConnectionError, smtplib.SMTPServerDisconnected))
mailer = Consumer("mailer", queues=["mail"], retry=retry_outages)


@shop.on("order.paid")
def store_order(event: Envelope, session: Session) -> None:
    """Store the order and record a job to send its receipt."""
    session.add(Order(id=event.key, amount_cents=event.payload["amount_cents"]))
    receipt = Job(
        queue="mail",
        type="send_receipt",
        key=event.key,
        id=event.derived_id("receipt"),
        payload={"to": event.payload["mail"], "amount_cents": event.payload["amount_cents"]},
    )
    record(session, receipt)


@mailer.job("send_receipt")
def send(job: Envelope, session: Session) -> dict[str, str]:
    """Send the receipt. The only database write is the ledger row."""
    message = EmailMessage()
    message["Message-ID"] = f"<{job.id}@shop.example>"
    message["Date"] = job.time
    message["From"], message["To"] = "shop@shop.example", job.payload["to"]
    message["Subject"] = f"Receipt for order {job.key}"
    message.set_content(f"We have received {job.payload['amount_cents'] / 100:.2f} USD. Thank you.\n")
    with smtplib.SMTP(os.environ["SMTP_HOST"], int(os.environ["SMTP_PORT"]), timeout=10) as server:
        try:
            server.send_message(message)
        except smtplib.SMTPRecipientsRefused as error:
            if all(code >= 500 for code, _ in error.recipients.values()):  # 4xx errors are temporary
                raise Reject("no such mailbox") from error
            raise
    return {"message_id": message["Message-ID"]}  # the job's result, shown to operators
