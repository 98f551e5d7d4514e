"""The round trips per second of a relay and a worker under a light load, beside those of another checkout.

A proxy counts them, so the figures follow from the timers and not from the machine's speed. The lowest rate only keeps
the processes from resting, so nearly all of its round trips are periodic. All sites run at the same time, each on its
own servers. Nothing is saved.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

from benchmarks.harness.environments import Library
from benchmarks.harness.measure import Bench
from benchmarks.harness.pipeline import Pipeline, Produce, deploy, wait_until_applied
from benchmarks.reporting.report import text
from benchmarks.suites.checkouts import comparison, other_checkout
from benchmarks.suites.outboxes import OURS
from benchmarks.suites.steady import arrivals
from tests.support.proxy import Proxy, port_of, through

_SECONDS = 60
#: The delays of the events, by the name of the load.
_LOADS = {
    "one event in 6 s": [float(second) for second in range(6, _SECONDS + 1, 6)],
    "2 events per second": arrivals(2 * _SECONDS, 2, seed=0),
}
#: These events open connections and prepare statements.
_WARMUP = arrivals(40, 10, seed=0)
_COMMANDS = {"relay": "relay", "worker": "consume"}
_SERVERS = {"PostgreSQL": "DATABASE_URL", "Redis": "REDIS_URL"}


class TimedProxy(Proxy):
    """Keeps the Unix time at which each round trip began."""

    def __init__(self, port: int) -> None:
        self.times: list[float] = []
        super().__init__(port)

    def _count_request(self, link: Any) -> None:
        if not link.awaits_reply:
            self.times.append(time.time())
        super()._count_request(link)


def start_behind_proxies(stack: ExitStack, pipeline: Pipeline) -> tuple[list[int], dict[str, TimedProxy]]:
    """Run a relay and a worker. Return their process IDs, and the proxies by process and server."""
    processes = []
    proxies = {}
    for process, command in _COMMANDS.items():
        urls = {}
        for server, variable in _SERVERS.items():
            url = pipeline.environment[variable]
            proxy = stack.enter_context(TimedProxy(port_of(url)))
            proxies[f"{process} to {server}"] = proxy
            urls[variable] = through(proxy, url)
        processes.append(stack.enter_context(pipeline.running(command, **urls)))
    return processes, proxies


def warm_up(pipeline: Pipeline, produce: Produce) -> None:
    produce([0.0])
    wait_until_applied(pipeline, 1)
    produce(_WARMUP)
    wait_until_applied(pipeline, 1 + len(_WARMUP))


def count(library: Library, delays: list[float]) -> dict[str, float]:
    """Return the round trips per second, by process and server."""
    with ExitStack() as stack:
        bench = stack.enter_context(Bench.on_new_servers())
        pipeline = stack.enter_context(deploy(bench, library))
        _, proxies = start_behind_proxies(stack, pipeline)
        produce = stack.enter_context(pipeline.producer())
        warm_up(pipeline, produce)
        before = {name: proxy.round_trips for name, proxy in proxies.items()}
        produce(delays)
        rates = {name: (proxy.round_trips - before[name]) / delays[-1] for name, proxy in proxies.items()}
    return rates | {"total": sum(rates.values())}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.round_trips", description=__doc__)
    parser.add_argument("checkout", type=other_checkout, help="the root of the other checkout")
    libraries = (OURS, parser.parse_args().checkout)
    with ThreadPoolExecutor(len(_LOADS) * len(libraries)) as pool:
        pairs = {load: [pool.submit(count, each, delays) for each in libraries] for load, delays in _LOADS.items()}
    print(text(comparison(pairs)))


if __name__ == "__main__":
    main()
