"""Compare how outbox libraries behave under failure (``make bench-failures``).

Each scenario kills real processes or empties a real server, then checks the wallet balances. Libraries run with their
defaults, because throughput tuning can weaken crash safety. Only Redis timeouts are shortened, by ageing pending
entries and deleting keys that have a TTL.

``make reference`` builds the documentation's table from the resulting JSON file.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psycopg
import redis
from psycopg import sql

from benchmarks.harness.deployment import SETTLE_SECONDS, Deployment, Outcome, wait_until
from benchmarks.harness.environments import ROOT, Library, Unavailable
from benchmarks.suites.outboxes import DJANGO, FASTSTREAM, NODII, OMNI_BOX, OURS
from benchmarks.workload.wallet import AMOUNT
from outbox.embedded import PostgresServer, ValkeyServer
from tests.proof.evidence import COMMIT
from tests.support.proxy import Proxy, port_of

RESULTS = ROOT / "benchmarks/behavior.json"
LIBRARIES = {
    "outbox-consumer": OURS,
    "faststream-outbox": FASTSTREAM,
    "django-reliable-outbox": DJANGO,
    "nodii-outbox-dispatcher": NODII,
    "omni-box": OMNI_BOX,
}
#: A killed relay's lease may last a minute. It uses PostgreSQL's clock, so it cannot be shortened here.
_LEASE_SECONDS = 90.0
_RECOVERY_SECONDS = 40.0


def kill(pid: int) -> None:
    """Send SIGKILL to the process group."""
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


class _ReplyDroppingProxy(Proxy):
    """Drops all replies to the relay once Redis has received an event."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        super().__init__(port_of(deployment.valkey.url))

    @property
    def drop_replies(self) -> bool:
        return self._deployment.entries() > 0

    @drop_replies.setter
    def drop_replies(self, _: bool) -> None:
        pass


# Scenarios. Their docstrings are published as descriptions, with a full stop appended.


def rollback(deployment: Deployment) -> Outcome:
    """Ten events are recorded in a transaction that rolls back, then one in a transaction that commits"""
    with deployment.relay(), deployment.consumer():
        deployment.record(10, "--rollback")
        deployment.record(1, "--wallet", "wallet-99")
        wait_until(lambda: all(deployment.applied(99)))
        time.sleep(SETTLE_SECONDS)
        published = deployment.entries() - 1
    return Outcome(f"{published} published" if published else "nothing published", not published)


def relay_killed(deployment: Deployment) -> Outcome:
    """Redis receives the events, its reply is dropped, and the relay is killed with SIGKILL and restarted"""
    deployment.record(10)
    with _ReplyDroppingProxy(deployment) as proxy, deployment.relay(proxy) as pid:
        assert wait_until(deployment.entries), "the relay published nothing"
        time.sleep(0.2)
        kill(pid)
    deployment.simulate_idle_hour()
    with deployment.relay(), deployment.consumer():
        return deployment.outcome(*range(10), seconds=_LEASE_SECONDS)


def consumer_killed(deployment: Deployment) -> Outcome:
    """The consumer is killed with SIGKILL before its first acknowledgement reaches Redis, then restarted"""
    deployment.record(10)
    with deployment.relay(), Proxy(port_of(deployment.valkey.url)) as proxy:
        with deployment.consumer(proxy) as pid:

            def kill_consumer(_: int) -> Any:
                kill(pid)
                return "before"

            proxy.cut_at(b"XACK", kill_consumer)
            assert wait_until(lambda: proxy.cuts), "nothing was acknowledged"
        deployment.simulate_idle_hour()
        with deployment.consumer():
            return deployment.outcome(*range(10))


def same_id(deployment: Deployment) -> Outcome:
    """The producer records an event, then retries with the same ID as if the outcome were unknown"""
    event_id = str(uuid.uuid4())
    with deployment.relay(), deployment.consumer():
        deployment.record(1, "--id", event_id)
        with suppress(Unavailable):  # rejecting the duplicate is also correct
            deployment.record(1, "--id", event_id)
        return deployment.outcome(0)


def older_version(deployment: Deployment) -> Outcome:
    """Version 5 of a wallet is applied, then version 3 arrives"""
    with deployment.relay(), deployment.consumer():
        deployment.record(1, "--version", "5")
        assert wait_until(lambda: all(deployment.applied(0))), "version 5 was not applied"
        deployment.record(1, "--version", "3")
        deployment.record(1, "--wallet", "wallet-1")
        wait_until(lambda: all(deployment.applied(1)))
        time.sleep(SETTLE_SECONDS)
        return (
            Outcome("ignored", True) if deployment.applied(0) == [1] else Outcome("overwrites the newer version", False)
        )


def poison(deployment: Deployment) -> Outcome:
    """PostgreSQL rejects one event's UPDATE on every attempt; ten valid events follow"""
    deployment.db.execute("ALTER TABLE wallet ADD CHECK (balance >= 0)")
    with tempfile.NamedTemporaryFile("w", suffix=".json") as payload:
        payload.write('"poisonous"')
        payload.flush()
        deployment.record(1, "--wallet", "wallet-99", "--amount", str(-AMOUNT), "--extra", payload.name)
    before = deployment.tables_containing("poisonous")
    with deployment.relay(), deployment.consumer():
        wait_until(deployment.pending)
        deployment.record(10)
        others = deployment.outcome(*range(10))
        if others.text != "applied once":
            return Outcome(f"other events: {others.text}", False)

        def is_acknowledged() -> bool:
            deployment.age_pending()
            return not deployment.pending()

        acknowledged = wait_until(is_acknowledged)
        tables = deployment.tables_containing("poisonous") - before
    if tables and acknowledged:
        return Outcome("other events continue; stored in PostgreSQL", True)
    return Outcome(f"other events continue; {'dropped' if acknowledged else 'retried indefinitely'}", False)


def redis_emptied(deployment: Deployment) -> Outcome:
    """Redis is killed with ten unread events and restarts empty; an eleventh is recorded and the consumer starts"""
    with deployment.relay():
        deployment.record(10)
        assert wait_until(lambda: deployment.entries() >= 10), "the relay published nothing"
        groups = {
            stream: [group["name"] for group in deployment.redis.xinfo_groups(stream)]
            for stream in deployment.streams()
        }
        time.sleep(SETTLE_SECONDS)
        deployment.valkey.kill()
        deployment.valkey.start()
        time.sleep(SETTLE_SECONDS)
        for stream, names in groups.items():  # recreate the groups that `setup` created
            for name in names:
                with suppress(redis.ResponseError):
                    deployment.redis.xgroup_create(stream, name, "0", mkstream=True)
        deployment.record(1, "--wallet", "wallet-10")
        with deployment.consumer():
            assert wait_until(lambda: all(deployment.applied(10)), _RECOVERY_SECONDS), (
                "delivery did not resume after the Redis restart"
            )
            return deployment.outcome(*range(10))


def out_of_order(deployment: Deployment) -> Outcome:
    """Two transactions each record an event; the second commits and is applied before the first commits"""
    with deployment.relay(), deployment.consumer():
        with deployment.uncommitted_event("--wallet", "wallet-0"):
            deployment.record(1, "--wallet", "wallet-1")
            wait_until(lambda: all(deployment.applied(1)))
        return deployment.outcome(0, 1)


def long_transaction(deployment: Deployment) -> Outcome:
    """Ten events are recorded while an unrelated transaction that has written a row stays open"""
    deployment.db.execute("CREATE TABLE other (id int)")
    with psycopg.connect(deployment.db.info.dsn) as unrelated, deployment.relay(), deployment.consumer():
        unrelated.execute("INSERT INTO other VALUES (1)")
        deployment.record(10)
        found = deployment.outcome(*range(10))
    return Outcome("delivery continues", True) if found.good else Outcome(f"{found.text} while it is open", False)


def _nested(levels: int) -> Any:
    return [_nested(levels - 1)] if levels else []


UNUSUAL_PAYLOADS = {
    "empty values": ["", {}, [], None, 0],
    "900 kB": "m" * 900_000,
    "5 MB": "m" * 5_000_000,
    "Unicode": "é 漢 \U0001f600 \u2028 \u202e",
    "a NUL character": "a\u0000b",
    "50 nesting levels": _nested(50),
    "200 nesting levels": _nested(200),
    "integers beyond 64 bits": [2**63, -(2**64), 10**30],
}


def unusual_payloads(deployment: Deployment) -> Outcome:
    """Payloads with empty values, 900 kB, 5 MB, assorted Unicode, a NUL character, 50 and 200 nesting levels, and
    integers beyond 64 bits. Rejecting a payload when it is recorded counts as a limit; losing or altering it later
    counts as a failure
    """
    rejected, missing = [], []
    with tempfile.TemporaryDirectory() as folder, deployment.relay(), deployment.consumer(RECEIVED=folder):
        for name, payload in UNUSUAL_PAYLOADS.items():
            file = Path(folder).with_suffix(".json")
            file.write_text(json.dumps(payload))
            try:
                deployment.record(1, "--extra", str(file))
            except Unavailable:
                rejected.append(name)
            else:
                if not wait_until(lambda payload=payload: payload in _received(folder)):  # type: ignore[misc]
                    missing.append(name)
            file.unlink()
    findings = [f"rejects {', '.join(rejected)}"] * bool(rejected) + [f"loses or alters {', '.join(missing)}"] * bool(
        missing
    )
    return Outcome("; ".join(findings) or "all delivered unchanged", not missing)


def _received(folder: str) -> list[Any]:
    found = []
    for file in Path(folder).iterdir():
        with suppress(ValueError):  # the file is incomplete
            found.append(json.loads(file.read_text()).get("extra"))
    return found


SCENARIOS: dict[str, Callable[[Deployment], Outcome]] = {
    "The transaction rolls back": rollback,
    "Relay killed after publishing": relay_killed,
    "Consumer killed after its COMMIT": consumer_killed,
    "The same event recorded twice": same_id,
    "An older version arrives late": older_version,
    "An event that always fails": poison,
    "Redis restarts empty": redis_emptied,
    "Commits out of ID order": out_of_order,
    "A transaction stays open": long_transaction,
    "Unusual payloads": unusual_payloads,
}


def run_scenario(library: Library, row: str, database: str, valkey: ValkeyServer, **settings: str) -> Outcome:
    """Run one scenario. Requires an empty database and a Redis server that may be killed."""
    deployment = Deployment(library, database, valkey, settings)
    try:
        return SCENARIOS[row](deployment)
    finally:
        deployment.db.close()
        deployment.redis.close()


# Command line.


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.behavior", description=__doc__.split("\n\n")[0])
    parser.add_argument("libraries", nargs="*", metavar="LIBRARY", help=f"default: {', '.join(LIBRARIES)}")
    parser.add_argument("--rows", default="", help="run only scenarios whose name contains this text")
    parser.add_argument("--json", type=Path, default=RESULTS, help="results file to update")
    arguments = parser.parse_args()
    if unknown := set(arguments.libraries) - set(LIBRARIES):
        parser.error(f"unknown library {', '.join(sorted(unknown))}; choose from {', '.join(LIBRARIES)}")
    names = arguments.libraries or list(LIBRARIES)
    rows = [row for row in SCENARIOS if arguments.rows.lower() in row.lower()]
    with PostgresServer(settings={"fsync": "off"}) as postgres, ThreadPoolExecutor(len(names)) as threads:
        found = list(threads.map(lambda name: _run_library(name, rows, postgres.url), names))
    before = json.loads(arguments.json.read_text())["libraries"] if arguments.json.exists() else {}
    libraries = {}
    for name in LIBRARIES:
        cells = before.get(name, {}).get("cells", {})
        if name in names:
            cells |= found[names.index(name)]
            libraries[name] = {"version": _version(name), "date": f"{date.today()}", "cells": cells}
            if not LIBRARIES[name].packages:  # this project
                libraries[name]["commit"] = COMMIT
        elif cells:
            libraries[name] = before[name]
    results = {
        "rows": {row: " ".join(str(scenario.__doc__).split()) for row, scenario in SCENARIOS.items()},
        "libraries": libraries,
    }
    arguments.json.write_text(json.dumps(results, indent=1, ensure_ascii=False) + "\n")
    print(f"\nResults are in {arguments.json}.")
    return 0


def _run_library(name: str, rows: list[str], postgres: str) -> dict[str, dict[str, object]]:
    cells = {}
    for row in rows:
        started = time.monotonic()
        database = f"behavior_{uuid.uuid4().hex[:12]}"
        with psycopg.connect(postgres, autocommit=True) as db:
            db.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(database)))
        try:
            with ValkeyServer() as valkey:
                cell = run_scenario(LIBRARIES[name], row, f"{postgres.rpartition('/')[0]}/{database}", valkey)
        except (Unavailable, AssertionError) as error:
            cell = Outcome(f"not tested: {error}", False)
        cells[row] = {"text": cell.text, "good": cell.good}
        mark = "+" if cell.good else "-"
        print(f"{mark} {name}: {row}: {cell.text} ({time.monotonic() - started:.0f} s)", flush=True)
    return cells


def _version(name: str) -> str:
    packages = LIBRARIES[name].packages
    return packages[0].rpartition("==")[2] if packages else version(name)


if __name__ == "__main__":
    sys.exit(main())
