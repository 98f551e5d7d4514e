"""Child processes of the demo, configured through environment variables.

``python -m examples.wallet.processes producer|ledger c1|ledger c2|crashing-relay``

Crashes are injected through the consumer's observer and the relay's transport.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import uuid
from collections.abc import Sequence
from typing import Any

import redis

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from examples.wallet.naive import KILLED
from examples.wallet.wallets.handlers import wallet
from outbox.cli.commands import stop_on_signals
from outbox.errors import TransportError
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.telemetry import Outcomes
from outbox.transport import Marker, Part, Router


def producer() -> None:
    """Send five payments of 50.00 to wallet w1, repeating the second as if its reply had been lost.

    This writes directly to the stream, like a service without an outbox.
    """
    valkey = redis.Redis.from_url(os.environ["REDIS_URL"])
    stream = os.environ["OUTBOX_KEY_PREFIX"] + "{payments}"
    for number in (1, 2, 3, 4, 5):
        payment = {"wallet": "w1", "amount_halala": 5000, "number": number}
        entry: dict[Any, Any] = {
            "id": str(uuid.uuid4()),  # generated once, before the first attempt
            "type": "payment.received",
            "subject": "w1",
            "data": json.dumps(payment),
        }
        valkey.xadd(stream, entry)
        if number == 2:
            valkey.xadd(stream, entry)  # retry: same event id, new entry id


def ledger(name: str) -> None:
    """Run the wallet consumer. Process c1 crashes between committing and acknowledging its third payment."""
    applied = 0

    def observe(measurement: object) -> None:
        nonlocal applied
        if isinstance(measurement, Outcomes):  # measured after COMMIT, before XACK
            applied += measurement.counts.get("applied", 0)
            if name == "c1" and applied == 3:
                os._exit(KILLED)

    worker = Worker(wallet, ConsumerSettings(process_name=name), observer=observe)
    stop_on_signals(worker.stop)
    worker.run()


class CrashingTransport(Router):
    """Kills the process after a batch reaches Valkey, before the relay receives the result."""

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        super().publish(parts)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("unreachable")


def crashing_relay() -> None:
    """Run a relay that crashes after publishing its first batch."""
    settings = RelaySettings()
    transport = CrashingTransport.from_url(settings.redis_url.get_secret_value(), prefix=settings.key_prefix)
    Relay(settings, transport=transport).run()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["producer"]:
            producer()
        case ["ledger", name]:
            ledger(name)
        case ["crashing-relay"]:
            crashing_relay()
        case _:
            raise SystemExit(__doc__)
