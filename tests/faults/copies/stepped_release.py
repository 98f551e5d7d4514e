"""Step the relay and the worker of an earlier release on each line of input, so that a test can stop them anywhere.

The arguments are the URLs of the catalog, the store and Redis, and the key prefix.
"""

import sys

import consumer.copies.resync
import outbox.store.snapshots
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.postgres import schema as schemas
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.faults.copies.store import store


def main(catalog_url, store_url, redis_url, prefix):
    outbox.store.snapshots._PAGE_BYTES = 500  # as the fixture `small_steps`
    consumer.copies.resync._MAX_ROWS = 6
    schemas.upgrade(catalog_url, "outbox")
    schemas.upgrade(store_url, "consumer")
    shared = {"redis_url": redis_url, "key_prefix": prefix, "check_seconds": 0.1}
    factories = {
        "relay": lambda: Relay(RelaySettings(database_url=catalog_url, **shared)),
        "worker": lambda: Worker(store, ConsumerSettings(database_url=store_url, block_seconds=0.001, **shared)),
    }
    loops = {}
    print(consumer.__file__, flush=True)
    for line in sys.stdin:
        method, kind = line.split()
        if method == "start":
            loops[kind] = factories[kind]()
        else:
            getattr(loops[kind], method)()
        print(flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
