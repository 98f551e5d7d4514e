"""The add-ons that need no Django. Importing this module starts Sentry, and `proxied/` installs the proxies."""

import asyncio
import logging
import os
import re

import log_table

NAME = os.environ["ADDON"]

if NAME == "sentry":
    import sentry_sdk
    from sentry_sdk.integrations.asyncio import enable_asyncio_integration
    from sentry_sdk.integrations.logging import LoggingIntegration
    from sentry_sdk.transport import Transport

    class MemoryTransport(Transport):
        def capture_envelope(self, envelope):
            _sentry_events.append(envelope.headers.get("event_id"))

    _sentry_events = []
    sentry_sdk.init(
        dsn="",
        transport=MemoryTransport(),
        spotlight=False,
        release="1",
        server_name="shop",
        traces_sample_rate=1,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
    )


def instrument_loop():
    if NAME == "sentry":
        enable_asyncio_integration()


def is_active():
    """Whether the add-on observes the calling deposit, which has just added its entry."""
    if NAME == "sentry":
        if "async" in os.environ["CODE"] and "Sentry-wrapped" not in asyncio.current_task().get_name():
            return False
        event_id = sentry_sdk.capture_message("deposit")
        return event_id is not None and event_id in _sentry_events
    if NAME == "proxies":
        from tests.addons.proxies import statements

        return any(re.search(r"INSERT INTO \W?shop_entry", str(statement)) for statement in list(statements))
    if NAME == "logs":
        logging.getLogger("shop").debug("deposit", extra={"action": "deposit"})
        return "deposit" in log_table.stored
    return NAME == "none"
