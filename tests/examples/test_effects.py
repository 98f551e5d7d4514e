"""Count the examples' external side effects after crashes, lost responses and Redis data loss."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
import pytest
import redis
from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from consumer import Consumer, Retry
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from examples.effects import charge, mail, payout
from examples.effects.models import Base
from examples.effects.servers import Mailbox, PaymentApi, RequestBlocker
from outbox import Event, Job, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import ListTransport, is_queue, queue_of
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.waiting import eventually


class Deployment:
    """A relay and workers on the test's database and key prefix."""

    def __init__(self, database_url: str, redis_url: str, prefix: str, stack: ExitStack) -> None:
        self.database_url, self.redis_url, self.prefix, self._stack = database_url, redis_url, prefix, stack
        engine = create_engine(database_url.replace("postgresql://", "postgresql+psycopg://"), poolclass=NullPool)
        Base.metadata.create_all(engine)
        self._connection = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        self.relay = Relay(
            RelaySettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix, check_seconds=0.05)
        )
        stack.callback(self.relay.close)
        self._workers: dict[str, Worker] = {}

    def publish(self, *events: Event) -> None:
        with self._connection.transaction():
            record(self._connection, *events)
        self.relay.run_once()

    def worker(self, consumer: Consumer) -> Worker:
        """Return the consumer's in-process worker."""
        if consumer.name not in self._workers:
            settings = ConsumerSettings(
                database_url=self.database_url,
                redis_url=self.redis_url,
                key_prefix=self.prefix,
                block_seconds=0.05,
                claim_seconds=0.3,
                check_seconds=0.05,
            )
            self._workers[consumer.name] = Worker(consumer, settings)
            self._stack.callback(self._workers[consumer.name].close)
        return self._workers[consumer.name]

    def scalar(self, query: str, *parameters: object) -> Any:
        row = self._connection.execute(query.encode(), parameters).fetchone()
        return row[0] if row else None

    def drain(self, consumer: Consumer) -> Counter[str]:
        """Run the consumer until no deliveries or retries remain, and return the outcome counts."""
        counts: Counter[str] = Counter()

        def poll() -> bool:
            counts.update(self.worker(consumer).run_once())
            return self._is_drained(consumer)

        eventually(poll, 60)
        return Counter({str(outcome): number for outcome, number in counts.items() if number})

    def _is_drained(self, consumer: Consumer) -> bool:
        if self.scalar("SELECT count(*) FROM message_failures WHERE consumer = %s", consumer.name):
            return False
        with redis.Redis.from_url(self.redis_url, decode_responses=True) as client:
            for topic in consumer.topics:
                if is_queue(topic):
                    if any(self.jobs(queue_of(topic), status) for status in ("ready", "running", "delayed")):
                        return False
                    continue
                key = f"{self.prefix}{{{topic}}}"
                found: Any = {group["name"]: group for group in client.xinfo_groups(key)}
                group, info = found.get(consumer.name), client.xinfo_stream(key)
                if not group or group["pending"] or group["last-delivered-id"] != info["last-generated-id"]:
                    return False
        return True

    def jobs(self, queue: str, status: str) -> list[Any]:
        lists = ListTransport.from_url(self.redis_url, prefix=self.prefix)
        try:
            return list(lists.jobs(queue, status))
        finally:
            lists.close()

    @contextmanager
    def process(self, consumer: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start ``consumer run`` in a child process."""
        environment = os.environ | {
            "DATABASE_URL": self.database_url,
            "REDIS_URL": self.redis_url,
            "OUTBOX_KEY_PREFIX": self.prefix,
            "CONSUMER_BLOCK_SECONDS": "0.1",
            "CONSUMER_CLAIM_SECONDS": "0.3",
        }
        command = [sys.executable, "-m", "consumer", "run", f"examples.effects.{consumer}"]
        with forkserver.Child(command, cwd=ROOT, env=environment, stderr=subprocess.DEVNULL) as process:
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture(autouse=True)
def _short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Retry, "pause_seconds", lambda *_: 0.1)


@pytest.fixture
def deployment(database_url: str, redis_url: str, prefix: str) -> Iterator[Deployment]:
    with ExitStack() as stack:
        yield Deployment(database_url, redis_url, prefix, stack)


@pytest.fixture
def payments(monkeypatch: pytest.MonkeyPatch) -> Iterator[PaymentApi]:
    """A mock payment API at PAYMENTS_URL."""
    api = PaymentApi()
    monkeypatch.setenv("PAYMENTS_URL", api.url)
    with api.running():
        yield api


@pytest.fixture
def mailbox(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mailbox]:
    """A mock SMTP server at SMTP_HOST and SMTP_PORT."""
    box = Mailbox()
    with box.running():
        monkeypatch.setenv("SMTP_HOST", box.host)
        monkeypatch.setenv("SMTP_PORT", str(box.port))
        yield box


def kill_during_call(deployment: Deployment, consumer: str, blocker: RequestBlocker) -> None:
    """Start the consumer and kill it while it waits for the response to its call."""
    with deployment.process(consumer) as process:
        assert blocker.arrived.wait(60), "no request arrived"
        process.kill()
        assert process.wait() == -9


def order_paid(number: int = 1) -> Event:
    return Event(
        topic="orders", type="order.paid", key=f"o{number}", payload={"amount_cents": 4950, "mail": "ali@example.com"}
    )


def receipt(to: str) -> Job:
    return Job(queue="mail", type="send_receipt", key=to, payload={"to": to, "amount_cents": 1})


def charge_job() -> Job:
    return Job(queue="charges", type="charge_card", key="o1", payload={"amount_cents": 4950})


def payout_requested() -> Event:
    return Event(topic="payouts", type="payout.requested", key="a1", payload={"amount_cents": 4950})


@pytest.mark.long
def test_receipt_is_sent_once_despite_redis_data_loss(deployment: Deployment, mailbox: Mailbox) -> None:
    order = order_paid()
    for _ in range(2):  # the second pass handles the messages republished after the data loss
        deployment.publish(*[order] if not mailbox.messages else [])
        deployment.drain(mail.shop)
        deployment.relay.run_once()
        deployment.drain(mail.mailer)
        with redis.Redis.from_url(deployment.redis_url) as client:
            for key in client.scan_iter(match=f"{deployment.prefix}*", count=1000):
                client.delete(key)
        for consumer in (mail.shop, mail.mailer):
            deployment.worker(consumer).run_once()  # recreates the group
        eventually(lambda: _republished(deployment))
    job = uuid.uuid5(order.id, "receipt")
    (message,) = mailbox.messages
    assert message["Message-ID"] == f"<{job}@shop.example>"
    assert (message["To"], message["Subject"]) == ("ali@example.com", "Receipt for order o1")
    assert "49.50 USD" in str(message.get_payload())
    assert deployment.scalar("SELECT count(*) FROM effects_orders") == 1
    assert deployment.scalar("SELECT outcome FROM processed_messages WHERE event_id = %s", job) == "applied"


def _republished(deployment: Deployment) -> bool:
    deployment.relay.run_once()
    with redis.Redis.from_url(deployment.redis_url) as client:
        return client.xlen(f"{deployment.prefix}{{orders}}") == 1 and len(deployment.jobs("mail", "ready")) == 1


@pytest.mark.long
def test_failed_attempt_rolls_back_its_receipt_job(deployment: Deployment) -> None:
    """A job recorded by a handler belongs to the handler's transaction."""
    deployment.publish(order_paid())
    worker = deployment.worker(mail.shop)
    with psycopg.connect(deployment.database_url) as connection:
        connection.execute("ALTER TABLE effects_orders ADD CONSTRAINT refuses CHECK (amount_cents = 0)")
    assert worker.run_once()[Outcome.APPLIED] == 0
    assert deployment.scalar("SELECT count(*) FROM outbox WHERE topic = 'queue/mail'") == 0
    with psycopg.connect(deployment.database_url) as connection:
        connection.execute("ALTER TABLE effects_orders DROP CONSTRAINT refuses")
    eventually(lambda: worker.run_once()[Outcome.APPLIED] == 1)
    assert deployment.scalar("SELECT count(*) FROM outbox WHERE topic = 'queue/mail'") == 1


@pytest.mark.long
def test_derived_job_id_is_equal_across_databases(
    deployment: Deployment, new_database_url: Callable[[], str], redis_url: str, prefix: str
) -> None:
    """If two regions handle one order, the mailer can deduplicate their receipt jobs."""
    order = order_paid()
    with ExitStack() as stack:
        other = Deployment(new_database_url(), redis_url, f"{prefix}other:", stack)
        found = []
        for region in (deployment, other):
            region.publish(order)
            assert region.drain(mail.shop) == {"applied": 1}
            found.append(region.scalar("SELECT event_id FROM outbox WHERE topic = 'queue/mail'"))
            assert region.scalar(
                "SELECT time BETWEEN created_at - interval '1 minute' AND created_at FROM outbox "
                "WHERE topic = 'queue/mail'"
            )
    assert found == [uuid.uuid5(order.id, "receipt")] * 2


@pytest.mark.long
def test_unknown_mailbox_is_dead_lettered_and_busy_mailbox_is_retried(deployment: Deployment, mailbox: Mailbox) -> None:
    mailbox.refused = {"no@example.com": "550 no such mailbox", "busy@example.com": "450 later"}
    deployment.publish(*(receipt(to) for to in ("no@example.com", "busy@example.com", "ali@example.com")))
    worker = deployment.worker(mail.mailer)
    eventually(
        lambda: worker.run_once() and deployment.scalar("SELECT count(*) FROM dead_letters") and len(mailbox.messages)
    )
    assert deployment.scalar("SELECT attempts FROM dead_letters") == 1
    assert deployment.scalar("SELECT count(*) FROM message_failures") == 1
    mailbox.refused.clear()
    deployment.drain(mail.mailer)
    assert [message["To"] for message in mailbox.messages] == ["ali@example.com", "busy@example.com"]


@pytest.mark.long
def test_unconfirmed_email_is_resent_with_the_same_message_id(deployment: Deployment, mailbox: Mailbox) -> None:
    deployment.publish(order_paid())
    deployment.drain(mail.shop)
    deployment.relay.run_once()
    mailbox.blocker.phase = "after"  # accept the message but withhold the reply
    kill_during_call(deployment, "mail:mailer", mailbox.blocker)
    assert len(mailbox.messages) == 1
    mailbox.blocker.release()
    assert deployment.drain(mail.mailer) == {"applied": 1}
    assert len(mailbox.messages) == 2
    assert len({message["Message-ID"] for message in mailbox.messages}) == 1


@pytest.mark.long
def test_idempotency_key_prevents_second_charge_after_crash(deployment: Deployment, payments: PaymentApi) -> None:
    deployment.publish(charge_job())
    payments.blocker.phase = "after"
    kill_during_call(deployment, "charge:billing", payments.blocker)
    assert (len(payments.charges), deployment.scalar("SELECT count(*) FROM effects_charges")) == (1, 0)
    payments.blocker.release()
    assert deployment.drain(charge.billing) == {"applied": 1}
    assert (payments.calls, len(payments.charges)) == (2, 1)
    assert deployment.scalar("SELECT charge_id FROM effects_charges") == "ch_1"


@pytest.mark.long
def test_call_in_progress_is_not_repeated_by_another_worker(deployment: Deployment, payments: PaymentApi) -> None:
    """The suspended worker's transaction locks the ledger row, even after its delivery is claimed."""
    deployment.publish(charge_job())
    payments.blocker.phase = "after"
    with deployment.process("charge:billing") as process:
        assert payments.blocker.arrived.wait(60)
        process.send_signal(signal.SIGSTOP)
        worker = deployment.worker(charge.billing)
        eventually(lambda: worker.run_once()[Outcome.LOCKED], 60)
        assert payments.calls == 1
        process.send_signal(signal.SIGCONT)
        payments.blocker.release()
        eventually(lambda: deployment.scalar("SELECT charge_id FROM effects_charges"))
        assert deployment.drain(charge.billing)["applied"] == 0
    assert (payments.calls, len(payments.charges)) == (1, 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("consumer", "phase", "calls", "payouts", "status"),
    [
        ("at_least_once", "after", 2, 2, "paid"),
        ("at_most_once", "after", 1, 1, "unknown"),
        ("check_first", "after", 1, 1, "paid"),
        # The first request is still in flight during the retry, and takes effect afterwards.
        ("at_least_once", "before", 2, 2, "paid"),
        ("at_most_once", "before", 1, 1, "unknown"),
        ("check_first", "before", 2, 2, "paid"),
    ],
)
def test_payout_strategies_after_crash(
    deployment: Deployment, payments: PaymentApi, consumer: str, phase: Any, calls: int, payouts: int, status: str
) -> None:
    deployment.publish(payout_requested())
    payments.blocker.phase = phase
    kill_during_call(deployment, f"payout:{consumer}", payments.blocker)
    payments.blocker.phase = None  # later requests proceed; the first stays blocked
    assert deployment.drain(getattr(payout, consumer)) == {"applied": 1}
    payments.blocker.release()
    eventually(lambda: len(payments.payouts) == payouts)
    assert payments.calls == calls
    assert deployment.scalar("SELECT status FROM effects_payouts") == status


@pytest.mark.long
def test_at_most_once_retries_refused_connection(
    deployment: Deployment, payments: PaymentApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = deployment.worker(payout.at_most_once)
    deployment.publish(payout_requested())
    url = os.environ["PAYMENTS_URL"]
    with socket.socket() as refusing:  # bound but not listening
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("PAYMENTS_URL", f"http://127.0.0.1:{refusing.getsockname()[1]}")
        assert worker.run_once()[Outcome.APPLIED] == 0
    assert (payments.calls, deployment.scalar("SELECT count(*) FROM effects_payouts")) == (0, 0)
    monkeypatch.setenv("PAYMENTS_URL", url)
    deployment.drain(payout.at_most_once)
    assert (payments.calls, len(payments.payouts)) == (1, 1)
    assert deployment.scalar("SELECT status FROM effects_payouts") == "paid"


@pytest.mark.long
@pytest.mark.parametrize(
    ("consumer", "payouts", "status"),
    [("at_least_once", 2, "paid"), ("at_most_once", 1, "unknown"), ("check_first", 1, "paid")],
)
def test_payout_strategies_after_lost_response(
    deployment: Deployment, payments: PaymentApi, consumer: str, payouts: int, status: str
) -> None:
    worker = deployment.worker(getattr(payout, consumer))
    deployment.publish(payout_requested())
    payments.drop_responses = True
    assert worker.run_once()[Outcome.APPLIED] == 0
    payments.drop_responses = False
    deployment.drain(getattr(payout, consumer))
    assert (payments.calls, len(payments.payouts)) == (payouts, payouts)
    assert deployment.scalar("SELECT status FROM effects_payouts") == status


@pytest.mark.long
def test_idempotency_key_prevents_second_charge_after_lost_response(
    deployment: Deployment, payments: PaymentApi
) -> None:
    worker = deployment.worker(charge.billing)
    deployment.publish(charge_job())
    payments.drop_responses = True
    assert worker.run_once()[Outcome.APPLIED] == 0
    payments.drop_responses = False
    deployment.drain(charge.billing)
    assert (payments.calls, len(payments.charges)) == (2, 1)
