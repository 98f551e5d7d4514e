"""The round trips per second of a relay and a worker under a light load, beside those of another checkout.

A proxy counts them, so the figures follow from the timers and not from the machine's speed. The lowest rate only keeps
the processes from resting, so nearly all of its round trips are periodic. All sites run at the same time, each on its
own servers. Nothing is saved.
"""

from __future__ import annotations

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.environments import Library
from benchmarks.harness.measure import Bench
from benchmarks.harness.pipeline import deploy, wait_until_applied
from benchmarks.reporting.report import text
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


def count(library: Library, delays: list[float]) -> dict[str, float]:
    """Return the round trips per second, by process and server."""
    with ExitStack() as stack:
        bench = stack.enter_context(Bench.on_new_servers())
        pipeline = stack.enter_context(deploy(bench, library))
        proxies = {}
        for process, command in _COMMANDS.items():
            urls = {}
            for server, variable in _SERVERS.items():
                url = pipeline.environment[variable]
                proxy = stack.enter_context(Proxy(port_of(url)))
                proxies[f"{process} to {server}"] = proxy
                urls[variable] = through(proxy, url)
            stack.enter_context(pipeline.running(command, **urls))
        produce = stack.enter_context(pipeline.producer())
        produce([0.0])
        wait_until_applied(pipeline, 1)
        produce(_WARMUP)
        wait_until_applied(pipeline, 1 + len(_WARMUP))
        before = {name: proxy.round_trips for name, proxy in proxies.items()}
        produce(delays)
        rates = {name: (proxy.round_trips - before[name]) / delays[-1] for name, proxy in proxies.items()}
    return rates | {"total": sum(rates.values())}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.round_trips", description=__doc__)
    parser.add_argument("checkout", type=Path, help="the root of the other checkout")
    checkout = parser.parse_args().checkout.resolve()
    if not (checkout / "benchmarks/workload/with_ours.py").exists():
        parser.error(f"{checkout} is not a checkout of this project")
    libraries = (OURS, replace(OURS, root=checkout))
    with ThreadPoolExecutor(len(_LOADS) * len(libraries)) as pool:
        pairs = {load: [pool.submit(count, each, delays) for each in libraries] for load, delays in _LOADS.items()}
    rows = [["", "this checkout", "other checkout", "ratio"]]
    for load, pair in pairs.items():
        ours, theirs = (site.result() for site in pair)
        for name, rate in ours.items():
            rows.append([f"{load}: {name}", f"{rate:.1f}", f"{theirs[name]:.1f}", f"{rate / theirs[name]:.2f}"])
    print(text(rows))


if __name__ == "__main__":
    main()
