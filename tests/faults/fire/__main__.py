"""Command-line entry point."""

from __future__ import annotations

import argparse
import random
import shlex
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import redis

from outbox.embedded import PostgresServer, redis_servers
from outbox.postgres import schema as schemas
from tests.faults import fire
from tests.faults.fire.run import KillRun
from tests.faults.fire.work import QUEUE
from tests.faults.soak import hangs
from tests.faults.soak.topologies import Clustered, Single
from tests.proof.evidence import record
from tests.support.proxy import Proxy, port_of, through


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.fire", description=fire.__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="seed for the kill order")
    parser.add_argument("--server", default="valkey9", help="a key of outbox.embedded.redis_servers()")
    parser.add_argument("--cluster", action="store_true", help="use Redis Cluster")
    parser.add_argument("--flush", action="store_true", help="also flush Redis; all producers use the outbox")
    parser.add_argument("--log", type=Path, help="file for process output")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, which stops the child processes
    with ExitStack() as stack:
        database = stack.enter_context(PostgresServer(settings={"fsync": "off"}))
        for branch in ("outbox", "consumer"):
            schemas.upgrade(database.url, branch)  # type: ignore[arg-type]
        proxy = stack.enter_context(Proxy(port_of(database.url)))
        program, rng = redis_servers()[arguments.server], random.Random(arguments.seed)
        servers: Clustered | Single
        if arguments.cluster:
            servers = stack.enter_context(closing(Clustered(program, rng)))
            url, nodes = servers.cluster.url, servers.cluster.nodes
        else:
            servers = stack.enter_context(closing(Single(program, rng)))
            url, nodes = servers.primary.url, [servers.primary]
        clients = [stack.enter_context(redis.Redis.from_url(node.url)) for node in nodes]
        servers.streams = [f"{{queue/{QUEUE}}}"]
        run = KillRun(
            database.url,
            url,
            clients,
            Path(stack.enter_context(tempfile.TemporaryDirectory())),
            flush=arguments.flush,
            seed=arguments.seed,
            log=arguments.log.resolve() if arguments.log else None,
            proxied={"DATABASE_URL": through(proxy, database.url), "REDIS_URL": servers.url},
        )
        stack.enter_context(run)
        faults = hangs.hang_faults(servers, lambda: database, proxy, run.wait_for_recovery)
        if not (arguments.flush and arguments.cluster):
            # A failover may lose enqueued jobs, and producers cannot find a single server's replica.
            del faults[hangs.REDIS_REPLACED]

        def deafen() -> None:
            proxy.deafen()
            servers.deafen()

        violations = ""
        try:
            run.run(arguments.seconds, list(faults.items()), before_sigterm=deafen)
        except AssertionError as error:
            violations = str(error)
    print(f"seed {arguments.seed}, {arguments.server}{' cluster' if arguments.cluster else ''}")
    for name, number in run.tally.most_common():
        print(f"{number:12,} {name}")
    if arguments.record:
        variant = shlex.quote(" ".join(["--cluster"] * arguments.cluster + ["--flush"] * arguments.flush))
        kills = sum(number for name, number in run.tally.items() if name.endswith(" killed"))
        figures = {"kills": kills, "hangs": len(faults), "jobs": run.tally["accepted"]}
        figures |= {"false warnings": run.tally["false warnings"], "violations": int(bool(violations))}
        record(f"soak-jobs ARGS={variant}".removesuffix(" ARGS=''"), figures)
    print(violations or "all invariants hold")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
