"""The services' consumers, for workers whose days and hours last a minute.

No setting can shorten these periods, because they protect against clock skew and slow redelivery.
"""

from consumer.ledger import retention
from consumer.worker import maintenance, subscription
from outbox.transport.types import StreamInfo
from tests.faults.soak.endurance.services import catalog, mailer, store

__all__ = ["catalog", "mailer", "store"]

_DAY_SECONDS = 60


def _replace(owner, name, value):
    assert hasattr(owner, name), f"{owner} has no {name}"
    setattr(owner, name, value)


_replace(maintenance, "DAY_SECONDS", _DAY_SECONDS)
_replace(maintenance, "MARGIN_SECONDS", _DAY_SECONDS)
_replace(retention, "_DAY_MS", 1000 * _DAY_SECONDS)
_replace(subscription, "_ABANDONED_SECONDS", _DAY_SECONDS)
_replace(StreamInfo, "margin_seconds", _DAY_SECONDS)
