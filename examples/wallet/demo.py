"""The demo's scenarios. Each prints its steps and compares the results with the expected values."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NoReturn

import psycopg
import redis
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import sessionmaker

from examples.wallet import late_moves, naive
from examples.wallet.payments.service import receive_payment
from examples.wallet.report import Report, riyal
from examples.wallet.sandbox import DemoError, Sandbox, open_sandbox
from outbox.embedded import EmbeddedServer, EmbeddedServerError, PostgresServer, ValkeyServer
from outbox.errors import OutboxError, SettingsError

PAYMENT_HALALA = 5000
BALANCE = "SELECT balance_halala FROM wallet WHERE id = 'w1'"
CONSUMER = "examples.wallet.wallets.handlers:wallet"

Scenario = Callable[[Report, Sandbox], None]


def simple(report: Report, sandbox: Sandbox) -> None:
    """Show that a consumer without deduplication credits payments twice."""
    report.heading("1. simple: no deduplication (do NOT do this)")
    report.step("5 payments, the 2nd sent twice, the 3rd redelivered to c2: 7 x 50.00")
    five_payments(report, sandbox, "simple", "examples.wallet.naive", "simple")
    report.check("balance: 100.00 too high", expected="350.00", actual=riyal(sandbox.wallets.value(BALANCE)))


def dedup_valkey(report: Report, sandbox: Sandbox) -> None:
    """Show that deduplicating in Valkey loses a payment."""
    report.heading("2. dedup-valkey: marks the event in Valkey first (do NOT do this)")
    report.step("c1 crashes after SET NX and before its transaction; c2 sees the mark and skips")
    five_payments(report, sandbox, "dedup-valkey", "examples.wallet.naive", "dedup-valkey")
    report.check("balance: a payment is lost", expected="200.00", actual=riyal(sandbox.wallets.value(BALANCE)))


def dedup_table(
    report: Report, sandbox: Sandbox, module: str = "examples.wallet.processes", consumer: str = "ledger"
) -> None:
    """Show that a ledger row committed with the handler's changes applies each payment once.

    Args:
        module, consumer: The process to run. Tests substitute a naive consumer to verify that the checks can fail.
    """
    report.heading("3. dedup-table: a ledger row in the handler's transaction (this library)")
    report.step("c1 crashes after COMMIT and before XACK; c2 finds the event in the ledger")
    group = "wallet" if consumer == "ledger" else consumer
    five_payments(report, sandbox, group, module, consumer)
    report.check("balance", expected="250.00", actual=riyal(sandbox.wallets.value(BALANCE)))
    rows = sandbox.wallets.value("SELECT count(*) FROM processed_messages")
    report.check("rows in processed_messages", expected=5, actual=rows)
    report.check("pending deliveries", expected=0, actual=sandbox.pending("payments", group))


def five_payments(report: Report, sandbox: Sandbox, group: str, module: str, consumer: str) -> None:
    """Send five payments, one of them twice. c1 crashes on the third, and c2 takes over."""
    sandbox.wallets.execute("INSERT INTO wallet VALUES ('w1', 0)")
    producer = sandbox.start("the producer", "examples.wallet.processes", "producer")
    if producer.wait() != 0:
        raise DemoError(f"the producer failed\n{producer.log_tail()}")
    report.check("entries in the stream", expected=6, actual=sandbox.length("payments"))
    crash_and_take_over(report, sandbox, group, module, consumer)


def crash_and_take_over(report: Report, sandbox: Sandbox, group: str, module: str, consumer: str) -> str:
    """Run c1 until it crashes, then c2 until the stream is drained. Return their output."""
    c1 = sandbox.start("c1", module, consumer, "c1", CONSUMER_BATCH_SIZE="1")
    report.check("c1 crashes (exit status)", expected=naive.KILLED, actual=c1.wait())
    report.check("deliveries left pending by c1", expected=1, actual=sandbox.pending("payments", group))
    c2 = sandbox.start("c2", module, consumer, "c2", CONSUMER_BATCH_SIZE="1")
    report.step("c2 takes over after 1 s ...")
    sandbox.wait_for("c2 to drain the stream", lambda: sandbox.is_drained("payments", group), c2)
    c2.stop()
    return c1.output() + c2.output()


def natural(report: Report, sandbox: Sandbox) -> None:
    """Handle one order twice, with an idempotent and a non-idempotent statement."""
    report.heading("4. natural: only some statements are idempotent")
    report.step("an order is shipped by c1, which crashes before XACK, and again by c2")
    sandbox.wallets.execute(naive.ORDERS)
    order = json.dumps({"order": "o1", "item": "book"})
    sandbox.valkey.xadd(sandbox.key("payments"), {"id": "o1", "type": "order.paid", "data": order})
    printed = crash_and_take_over(report, sandbox, "natural", "examples.wallet.naive", "natural")
    first, second = (json.loads(line) for line in printed.splitlines())
    report.step("UPDATE ... SET status = 'shipped' WHERE status = 'paid' (idempotent):")
    report.check("rows changed, 1st time", expected=1, actual=first["shipped_rows"])
    report.check("rows changed, 2nd time", expected=0, actual=second["shipped_rows"])
    report.step("UPDATE ... SET quantity = quantity - 1, starting at 10 (not idempotent, needs a ledger):")
    report.check("left in stock, 1st time", expected=9, actual=first["stock"])
    report.check("left in stock, 2nd time", expected=8, actual=second["stock"])


def end_to_end(report: Report, sandbox: Sandbox) -> None:
    """Send events from one service to the other, with a rollback, a relay crash and late events."""
    report.heading("5. end to end: a payment service and a wallet service, each with its own database")
    payments = sandbox.payments
    sessions = sessionmaker(payments.engine())

    report.step("five payments: business row and event in one transaction; a sixth is rolled back")
    for _ in range(5):
        with sessions.begin() as session:
            receive_payment(session, "w1", PAYMENT_HALALA)
    with sessions() as session:
        receive_payment(session, "w1", PAYMENT_HALALA)
        session.flush()
        session.rollback()
    report.check("payments (business rows)", expected=5, actual=payments.value("SELECT count(*) FROM payment"))
    report.check("events in the outbox", expected=5, actual=payments.value("SELECT count(*) FROM outbox"))

    report.step("a relay publishes them and is killed before it processes the reply")
    relay = sandbox.start("the first relay", "examples.wallet.processes", "crashing-relay", DATABASE_URL=payments.url)
    report.check("signal that killed the relay", expected=int(signal.SIGKILL), actual=-relay.wait())
    report.check("entries in the stream", expected=5, actual=sandbox.length("payments"))

    report.step("the payment service starts another relay: outbox relay")
    relay = sandbox.start("the second relay", "outbox", "relay", DATABASE_URL=payments.url)
    report.step(f"the wallet service starts a worker: consumer run {CONSUMER}")
    worker = sandbox.start("the worker", "consumer", "run", CONSUMER)

    events = late_moves.record_after_newer_move(report, sessions, "k1")
    events += late_moves.record_after_deletion(report, sessions, "k2")
    sandbox.wait_for("the events to be published", lambda: sandbox.length("customers") == len(events), relay)
    report.check("payments in the stream, each once", expected=5, actual=sandbox.length("payments"))

    for topic in ("payments", "customers"):
        sandbox.wait_for(f"the consumer to drain {topic}", partial(sandbox.is_drained, topic, "wallet"), worker)
    report.check("balance", expected="250.00", actual=riyal(sandbox.wallets.value(BALANCE)))
    city = sandbox.wallets.value("SELECT city FROM address WHERE customer_id = 'k1'")
    report.check("city", expected="Riyadh", actual=city)
    addresses = sandbox.wallets.value("SELECT count(*) FROM address WHERE customer_id = 'k2'")
    report.check("addresses of the deleted customer", expected=0, actual=addresses)
    for outcome, expected in (("applied", 9), ("stale", 2)):
        rows = sandbox.wallets.value("SELECT count(*) FROM processed_messages WHERE outcome = %s", outcome)
        report.check(f"events {outcome}", expected=expected, actual=rows)
    pending = sum(sandbox.pending(topic, "wallet") for topic in ("payments", "customers"))
    report.check("pending deliveries", expected=0, actual=pending)


SCENARIOS: tuple[Scenario, ...] = (simple, dedup_valkey, dedup_table, natural, end_to_end)


def run(database_url: str, redis_url: str, scenarios: Sequence[Scenario] = SCENARIOS) -> int:
    """Run each scenario in its own sandbox and return the exit status."""
    started = time.monotonic()
    report = Report()
    for scenario in scenarios:
        with open_sandbox(database_url, redis_url) as sandbox:
            scenario(report, sandbox)
    status = report.summary()
    print(f"Took {time.monotonic() - started:.0f} s.", flush=True)
    return status


def main(arguments: Sequence[str] | None = None, scenarios: Sequence[Scenario] = SCENARIOS) -> int:
    """Run the demo. Return 0 if all values match, 1 if any differs, and 2 if the demo could not run."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.wallet", description="Demonstrate duplicate, interrupted and late events."
    )
    parser.add_argument(
        "--url-from-environment",
        action="store_true",
        help="use the servers at DATABASE_URL and REDIS_URL instead of starting embedded ones; "
        "the demo creates and removes its own databases and keys, so its role needs CREATEDB",
    )
    options = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, _exit_on_sigterm)
    try:
        with ExitStack() as stack:
            if options.url_from_environment:
                urls = _from_environment("DATABASE_URL"), _from_environment("REDIS_URL")
            else:
                urls = _start(stack, "PostgreSQL", PostgresServer), _start(stack, "Valkey", ValkeyServer)
            status = run(*urls, scenarios)
            if status == 0:
                print("\nNext:")
                print("  docs/tutorial.md   build a similar service in ten minutes")
                print("  make failures      compare failures with and without this library", flush=True)
            return status
    except KeyboardInterrupt:
        print("\nInterrupted. Temporary processes and data were removed.", file=sys.stderr)
        return 130
    except (DemoError, OutboxError, EmbeddedServerError, SQLAlchemyError, psycopg.Error, redis.RedisError) as error:
        print(f"\nThe demo could not run: {error}", file=sys.stderr)
        return 2


def _start(stack: ExitStack, name: str, kind: type[PostgresServer] | type[ValkeyServer]) -> str:
    started = time.monotonic()
    print(f"Starting {name} ... ", end="", flush=True)
    server: EmbeddedServer = stack.enter_context(kind())
    print(f"ready after {time.monotonic() - started:.1f} s", flush=True)
    return server.url


def _from_environment(name: str) -> str:
    value = os.environ.get(name)
    if not value:
        raise SettingsError(f"{name} is not set")
    return value


def _exit_on_sigterm(_signal: int, _frame: object) -> NoReturn:
    raise SystemExit(143)  # unwind the stack so that cleanup runs
