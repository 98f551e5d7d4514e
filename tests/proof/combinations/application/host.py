"""An application that runs its consumers in `BackgroundServices` until SIGTERM: python host.py MODULE:NAME..."""

import asyncio
import logging
import os
import pkgutil
import signal
import sys
import time

from consumer.background import BackgroundServices
from outbox.logs import TextFormatter


async def serve(services):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with services:
        await stopping.wait()


def main():
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        import django

        django.setup()
    handler = logging.StreamHandler()
    handler.setFormatter(TextFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(handlers=[handler], force=True)
    logging.getLogger("sqlalchemy.pool").setLevel(logging.CRITICAL)  # it logs a traceback for a lost connection
    services = BackgroundServices(*map(pkgutil.resolve_name, sys.argv[1:]))
    if "async" in os.environ["CODE"]:
        asyncio.run(serve(services))
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with services:
        time.sleep(3600)


main()
