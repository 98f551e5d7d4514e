"""The longest delay of an event after each everyday fault, on each topology.

One site runs per topology, and suffers the faults in turn. The delay of an event runs from its commit, or from the end
of the outage if that is later, to its effect. An outage ends when the server accepts writes, or the new process has
finished its imports. The suite fails if an event is missing, doubled, dead-lettered or out of order.

``python -m benchmarks.suites.recovery`` runs selected topologies and faults, and saves no results.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack

from benchmarks.harness.measure import Bench, Measurement
from benchmarks.harness.site import Site
from benchmarks.harness.topologies import Clustered, Sentinel, Standalone, command
from outbox.embedded import EmbeddedServer
from outbox.scheduler import QUIET_SECONDS

#: The delays follow mostly from timers, and a round takes a quarter of an hour.
MAX_ROUNDS = 1
TOPOLOGIES = {"standalone": Standalone, "Sentinel": Sentinel, "Cluster": Clustered, "PgBouncer": Standalone}
_SERVER_OUTAGE_SECONDS = 3.0
_DEPENDENCY_OUTAGE_SECONDS = 60.0
_SNAPSHOT_AGE_SECONDS = 2.0
#: The producer continues for at least this long after an outage, to reveal a stall that begins late.
_AFTERMATH_SECONDS = 3.0
#: Time after the last event by which the processes rest and have made their last frequent checks.
_REST_SECONDS = QUIET_SECONDS + 3

#: Starts the processes that it needs, and returns when its outage has ended. If there is no outage, it may return the
#: time of its first step instead.
Fault = Callable[[Site], float | None]


def _none(site: Site) -> None:
    site.run()


def _kill_in_handlers(site: Site) -> None:
    pid = site.lane_owner()
    site.hang_handlers(pid)
    site.kill_worker(pid)


def _rest(site: Site) -> None:
    site.drain()
    time.sleep(_REST_SECONDS)


def _kill_worker(site: Site) -> None:
    site.run()
    _kill_in_handlers(site)
    site.start_worker()


def _kill_idle_worker(site: Site) -> None:
    site.run()
    site.drain()
    site.kill_worker(site.lane_owner())
    site.produce()
    site.start_worker()


def _kill_one_of_two_workers(site: Site) -> None:
    site.run(workers=2)
    _kill_in_handlers(site)


def _kill_worker_with_rested_standby(site: Site) -> None:
    site.run(workers=2)
    _rest(site)
    site.kill_worker(site.lane_owner())
    site.produce()


def _kill_child(site: Site) -> None:
    site.run(processes=2)
    before = site.imports()
    _kill_in_handlers(site)
    site.wait_for_import(before)


def _rolling_restart(site: Site) -> float:
    site.run(relays=2, workers=2)
    began = time.time()
    for relay, worker in zip(list(site.relays), list(site.workers), strict=True):
        site.stop(relay)
        site.start_relay()
        site.stop(worker)
        site.start_worker()
        site.run(relays=2, workers=2)
    return began


def _kill_relay(site: Site) -> None:
    site.run()
    site.stop(site.relays[0], signal.SIGKILL)
    site.start_relay()


def _add_standby_relay(site: Site) -> None:
    site.run()  # so that the first relay is the active one
    site.run(relays=2)


def _kill_relay_with_standby(site: Site) -> None:
    _add_standby_relay(site)
    site.stop(site.relays[0], signal.SIGKILL)


def _kill_relay_with_rested_standby(site: Site) -> None:
    _add_standby_relay(site)
    _rest(site)
    site.stop(site.relays[0], signal.SIGKILL)
    site.produce()


def _stop(servers: Sequence[EmbeddedServer]) -> None:
    for server in servers:
        server.stop()


def _start_after_outage(site: Site, servers: Sequence[EmbeddedServer]) -> None:
    time.sleep(_SERVER_OUTAGE_SECONDS)
    for server in servers:
        server.start()
    site.redis.wait_until_writable()


def _restart(site: Site, servers: Sequence[EmbeddedServer]) -> None:
    site.run()
    _stop(servers)
    _start_after_outage(site, servers)


def _restart_redis(site: Site) -> None:
    for primary in site.redis.primaries:
        command(primary, "CONFIG", "SET", "save", "3600 1")  # also saves at shutdown
    _restart(site, site.redis.primaries)


def _crash_redis(site: Site) -> None:
    site.run()
    for primary in site.redis.primaries:
        command(primary, "SAVE")
    time.sleep(_SNAPSHOT_AGE_SECONDS)
    for primary in site.redis.primaries:
        primary.kill()
    _start_after_outage(site, site.redis.primaries)


def _restart_redis_empty(site: Site) -> None:
    site.run()
    _stop(site.redis.primaries)
    for primary in site.redis.primaries:
        (primary.data_dir / "data/dump.rdb").unlink(missing_ok=True)
    _start_after_outage(site, site.redis.primaries)


def _flush_redis(site: Site) -> None:
    site.run()
    for primary in site.redis.primaries:
        command(primary, "FLUSHALL")


def _fail_over(site: Site) -> None:
    site.run()
    site.redis.fail_over()


def _deploy_during_postgres_restart(site: Site) -> None:
    site.run()
    site.consumer_postgres.stop()
    time.sleep(_SERVER_OUTAGE_SECONDS)
    site.stop(site.workers[0])
    site.consumer_postgres.start()
    site.start_worker()


def _fail_dependency(site: Site, *, retry_on: bool) -> None:
    site.run(retry_on=retry_on)
    (site.control / "dependency-down").touch()
    time.sleep(_DEPENDENCY_OUTAGE_SECONDS)
    (site.control / "dependency-down").unlink()


FAULTS: dict[str, Fault] = {
    "no fault": _none,
    "only worker killed in a handler": _kill_worker,
    "only worker killed between events": _kill_idle_worker,
    "one of two workers killed in a handler": _kill_one_of_two_workers,
    "worker killed, with a resting standby": _kill_worker_with_rested_standby,
    "child of `--processes 2` killed in a handler": _kill_child,
    "rolling restart of two relays and two workers": _rolling_restart,
    "only relay killed": _kill_relay,
    "relay killed, with a standby": _kill_relay_with_standby,
    "relay killed, with a resting standby": _kill_relay_with_rested_standby,
    "producer's PostgreSQL restarted": lambda site: _restart(site, [site.producer_postgres]),
    "consumer's PostgreSQL restarted": lambda site: _restart(site, [site.consumer_postgres]),
    "worker replaced while its PostgreSQL is down": _deploy_during_postgres_restart,
    "PgBouncer restarted": lambda site: _restart(site, site.poolers),
    "Redis restarted": _restart_redis,
    "Redis killed, and restarted from a snapshot": _crash_redis,
    "Redis restarted empty": _restart_redis_empty,
    "Redis emptied by `FLUSHALL`": _flush_redis,
    "Redis failover": _fail_over,  # the last fault of its topologies, because the old primary stays down
    "dependency down": lambda site: _fail_dependency(site, retry_on=False),
    "dependency down, with `retry_on`": lambda site: _fail_dependency(site, retry_on=True),
}
#: The faults that apply only to some topologies.
_ONLY_ON = {
    "PgBouncer restarted": ("PgBouncer",),
    "Redis failover": ("Sentinel", "Cluster"),
    "dependency down": ("standalone",),
    "dependency down, with `retry_on`": ("standalone",),
}


def run(bench: Bench) -> None:
    """Measure on servers of the suite's own, because it restarts them."""
    for topology in TOPOLOGIES:
        bench.measurements.extend(measure(topology, FAULTS))


def measure(topology: str, faults: Collection[str]) -> Iterator[Measurement]:
    """Start a site, and inject those of the faults that apply to it."""
    with ExitStack() as stack:
        site = Site(stack, TOPOLOGIES[topology](stack), pooled=topology == "PgBouncer")
        try:
            for name, fault in FAULTS.items():
                if name in faults and topology in _ONLY_ON.get(name, TOPOLOGIES):
                    yield _inject(site, fault, f"{topology}: {name}")
        except Exception:
            print(site.logs(), file=sys.stderr)
            raise


def _inject(site: Site, fault: Fault, label: str) -> Measurement:
    began = time.time()
    ended = fault(site) or time.time()
    time.sleep(_AFTERMATH_SECONDS)
    site.wait_for_events(before=time.time())
    site.drain()
    audit = site.audit()
    errors = {"doubled": audit.doubled, "out of order": audit.out_of_order, "dead-lettered": site.dead_letters()}
    if any(errors.values()):
        raise AssertionError(f"{label}: events were {errors}")
    delays = audit.longest_delays(began=began, ended=ended)
    by_kind = ", ".join(f"{kind} {seconds:.1f} s" for kind, seconds in sorted(delays.items()))
    print(f"    {label}: {by_kind}", file=sys.stderr, flush=True)
    details = {f"{kind}_delay_ms": 1000 * seconds for kind, seconds in sorted(delays.items())}
    return Measurement(
        label,
        events=sum(event.at >= began for event in audit.applied_at),
        seconds=time.time() - began,
        details={"longest_delay_ms": max(details.values()), **details},
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.recovery",
        description=__doc__,
        epilog="faults:\n  " + "\n  ".join(FAULTS),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--topology", action="append", choices=TOPOLOGIES, help="may be repeated (default: all)")
    parser.add_argument("--fault", action="append", help="part of a fault's name; may be repeated (default: all)")
    arguments = parser.parse_args()
    faults = [name for name in FAULTS if any(part in name for part in arguments.fault or [name])]
    if not faults:
        parser.error("no fault matches --fault; --help lists them")
    for topology in arguments.topology or TOPOLOGIES:
        list(measure(topology, faults))


if __name__ == "__main__":
    main()
