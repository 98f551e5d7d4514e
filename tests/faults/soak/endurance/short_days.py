"""Run ``outbox …`` or ``consumer …`` with days and hours that last a minute. No setting shortens these periods."""

import runpy
import sys

from consumer.ledger import retention as ledger_retention
from consumer.worker import maintenance, subscription
from outbox.store import retention as outbox_retention
from outbox.transport import ListTransport
from outbox.transport.types import StreamInfo

_DAY_SECONDS = 60


def _replace(owner, name, value):
    assert hasattr(owner, name), f"{owner} has no {name}"
    setattr(owner, name, value)


def main():
    _replace(maintenance, "DAY_SECONDS", _DAY_SECONDS)
    _replace(maintenance, "MARGIN_SECONDS", _DAY_SECONDS)
    _replace(ledger_retention, "_DAY_MS", 1000 * _DAY_SECONDS)
    _replace(subscription, "_ABANDONED_SECONDS", _DAY_SECONDS)
    _replace(StreamInfo, "margin_seconds", _DAY_SECONDS)
    _replace(outbox_retention, "_OVERDUE_SECONDS", _DAY_SECONDS)
    _replace(outbox_retention, "_RESCAN_SECONDS", _DAY_SECONDS)
    # A queue's history of 1,000 dead letters would take hours to fill.
    defaults = ListTransport.__init__.__kwdefaults__
    assert "kept" in defaults
    defaults["kept"] = 15
    runpy.run_module(sys.argv.pop(1), run_name="__main__")


if __name__ == "__main__":
    main()
