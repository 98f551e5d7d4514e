"""Command-line entry point."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import redis

from outbox.embedded import PostgresServer, ValkeyServer, redis_servers
from outbox.postgres import schema as schemas
from tests.faults import fire
from tests.faults.fire.run import KillRun
from tests.support.cluster import Cluster


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.fire", description=fire.__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="seed for the kill order")
    parser.add_argument("--server", default="valkey9", help="a key of outbox.embedded.redis_servers()")
    parser.add_argument("--cluster", action="store_true", help="use a three-node cluster")
    parser.add_argument("--flush", action="store_true", help="also flush Redis; all producers use the outbox")
    parser.add_argument("--log", type=Path, help="file for process output")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        database = stack.enter_context(PostgresServer(settings={"fsync": "off"}))
        for branch in ("outbox", "consumer"):
            schemas.upgrade(database.url, branch)  # type: ignore[arg-type]
        program = redis_servers()[arguments.server]
        if arguments.cluster:
            cluster = stack.enter_context(Cluster(replicas=False, program=program))
            url, urls = cluster.url, [node.url for node in cluster.nodes]
        else:
            url = stack.enter_context(ValkeyServer(program=program)).url
            urls = [url]
        clients = [stack.enter_context(redis.Redis.from_url(each)) for each in urls]
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        log = arguments.log.resolve() if arguments.log else None
        run = stack.enter_context(
            KillRun(database.url, url, clients, folder, flush=arguments.flush, seed=arguments.seed, log=log)
        )
        violations = ""
        try:
            run.run(arguments.seconds)
        except AssertionError as error:
            violations = str(error)
    print(f"seed {arguments.seed}, {arguments.server}{' cluster' if arguments.cluster else ''}")
    for name, number in run.tally.most_common():
        print(f"{number:12,} {name}")
    print(violations or "all invariants hold")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
