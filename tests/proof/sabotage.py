"""Remove one safeguard at a time and measure which proofs detect it, and how quickly.

The core suite must fail at the assertion that tests/proof/core.py names. The soak test runs sabotaged processes
(tests/faults/sabotage.py) under the faults that expose the defect, and must report the expected violation. If a crash
scenario or a model covers the safeguard, it runs unchanged on the sabotaged code. The control run removes nothing and
must pass.
"""

from __future__ import annotations

import argparse
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tests.faults.sabotage import CONTROL
from tests.faults.soak.broken import BrokenConsumer, BrokenRelay, Sabotaged
from tests.faults.soak.restores import RELAY_ON_COPY, RESTORED_STOPPED
from tests.faults.soak.run import BEFORE_BARRIER
from tests.proof.core import GUARDS, by_core
from tests.proof.evidence import code_digest, record
from tests.support.paths import ROOT

#: A proof that reports nothing within this time has missed the sabotage.
TIMEOUT_SECONDS = 60


class Sabotage(NamedTuple):
    """A removed safeguard and how the soak test detects it.

    Attributes:
        soak: None if only the core suite tests this safeguard.
        faults: Faults that expose the defect.
        violation: Pattern that the reported violation must match.
        scenarios: The crash points' scenarios that cover the safeguard.
        model: The model that covers it.
    """

    safeguard: str
    soak: type[Sabotaged] | None = None
    faults: Sequence[str] = ()
    violation: str = ""
    scenarios: Sequence[str] = ()
    model: str = ""


_LOST = "events are in the ledger"
_PAUSES, _LOSSES = ["consumers paused"], ["flushes", "streams deleted"]
_FAILOVER = "PostgreSQL failovers, some lost"
SABOTAGES = {
    CONTROL: Sabotage(
        CONTROL,
        BrokenConsumer,
        [*_PAUSES, "consumers killed", "relays killed", "streams deleted unread", _FAILOVER],
        scenarios=["handle", "publish", "barrier", "backfill"],
        model="consumer",
    ),
    "keeps-no-ledger": Sabotage("ledger row per event", BrokenConsumer, _PAUSES, "repeated: ", ["handle"], "consumer"),
    "acknowledges-first": Sabotage(
        "acknowledging only after the commit", BrokenConsumer, ["consumers killed"], _LOST, ["handle"]
    ),
    "skips-barrier": Sabotage(
        "the durability barrier", BrokenConsumer, [BEFORE_BARRIER], _LOST, ["barrier"], "consumer"
    ),
    "skips-row-check": Sabotage(
        "the barrier's check of the ledger rows", BrokenConsumer, [BEFORE_BARRIER], _LOST, ["barrier"], "consumer"
    ),
    "applies-versions-again": Sabotage(
        "strict version comparison", BrokenConsumer, _PAUSES, "outdated: ", model="consumer"
    ),
    "publishes-before-it-seals": Sabotage(
        "sealing a batch before it is published",
        BrokenRelay,
        ["relays killed"],
        "epochs after 0 changes",
        ["publish"],
        "relay",
    ),
    "ignores-markers": Sabotage("stream marker check", BrokenRelay, ["streams deleted unread"], _LOST),
    "ignores-epochs": Sabotage("epoch check", BrokenRelay, [_FAILOVER], r"\b1 epochs after [1-9]"),
    "skips-checkpoint-check": Sabotage(
        "the consumer's checkpoint check", BrokenConsumer, [RESTORED_STOPPED], _LOST, ["backfill"]
    ),
    "ignores-lease": Sabotage("the publisher lease", BrokenRelay, [RELAY_ON_COPY], "a relay on a copy is refused"),
    "forgets-duplicates": Sabotage("duplicate detection", BrokenConsumer, _LOSSES, "repeated: "),
    "forgets-versions": Sabotage("version tracking", BrokenConsumer, _PAUSES, "outdated: "),
    "reads-then-writes": Sabotage("the handler's atomic update", BrokenConsumer, _PAUSES, "consumer balances"),
    "polls-by-last-position": Sabotage("polling by snapshot", BrokenRelay, _LOSSES, _LOST),
    "publishes-backwards": Sabotage("order within a batch", BrokenRelay, ["relays paused"], "disordered: "),
    "ignores-deletions": Sabotage(
        "republishing deleted entries", BrokenRelay, ["entries deleted unread"], "undelivered: "
    ),
    "commits-for-real": Sabotage("deferring a handler's commit"),
    "keeps-rolled-back-work": Sabotage("undoing a handler's rolled-back work"),
    "trusts-query-text": Sabotage("asking the server whether a query wrote"),
    "unlocks-early": Sabotage("keeping advisory locks until the commit"),
    "skips-server-check": Sabotage("the check that the application reaches the same server"),
    "skips-transaction-check": Sabotage("the check that the ledger insert is in a transaction"),
    "skips-delayed-barrier": Sabotage("the barrier before a delayed acknowledgement"),
    "acknowledges-unfinished": Sabotage("keeping unfinished deliveries pending"),
    "acknowledges-released": Sabotage("keeping released deliveries pending"),
    "acknowledges-locked": Sabotage("keeping locked deliveries pending"),
    "ignores-key-backlog": Sabotage("the key backlog check"),
    "ignores-pending-entries": Sabotage("taking over earlier pending entries first"),
    "ignores-lane-owners": Sabotage("lane ownership"),
    "ignores-row-security": Sabotage("the guard against hidden rows"),
    "ignores-stream-owners": Sabotage("the refusal of another outbox"),
    "ignores-open-writers": Sabotage("a snapshot's wait for the table's writers"),
    "ignores-entry-versions": Sabotage("the versions in a snapshot"),
    "ignores-stored-position": Sabotage("the check of a resync's stored position"),
}


def by_soak(name: str) -> str:
    """Return the soak test's report if it contains the expected violation, otherwise an empty string."""
    sabotage = SABOTAGES[name]
    broken = type(name, (sabotage.soak,), {"sabotages": [name], "with_faults": sabotage.faults})
    with broken(seed=5) as running:
        running.stall_seconds = 10  # lost events never arrive
        try:
            running.run(10, max_pause_seconds=3)
        except AssertionError as error:
            assert not any(deployment.unexpected_exits for deployment in running.deployments), "a process exited"
            if re.search(sabotage.violation, str(error)):
                return str(error)
            print(f"{name}: the soak test failed without the expected violation: {error}", flush=True)
    return ""


#: Applies the sabotage in the first argument, then runs the module in the second.
_BROKEN = """
import runpy, sys
from tests.faults import sabotage
sabotage.apply(sys.argv.pop(1))
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
"""


def by_crash_points(name: str) -> str:
    return _by_program(name, "tests.proof.crash_points", *SABOTAGES[name].scenarios, "--afresh", "--quick")


def by_models(name: str) -> str:
    return _by_program(name, "tests.proof.models", "--only", SABOTAGES[name].model, "--as-found")


def _by_program(name: str, *program: str) -> str:
    """Return the program's output up to its first violation, or an empty string if it reports none in time."""
    limit = ["timeout", "--kill-after=10", str(TIMEOUT_SECONDS)]  # an interrupted proof can hang in its cleanup
    command = [*limit, sys.executable, "-uc", _BROKEN, name, *program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as running:
        assert running.stdout
        output = ""
        for line in running.stdout:
            output += line
            if re.search("[Tt]o reproduce|undisturbed: ", line):
                running.terminate()
                return output
    assert running.returncode in (0, 124, -signal.SIGKILL), output  # passed or timed out
    return ""


SLOW_PROOFS = {"soak": by_soak, "crash points": by_crash_points, "models": by_models}


def _covering_proofs(sabotage: Sabotage) -> list[str]:
    covers = {"soak": sabotage.soak, "crash points": sabotage.scenarios, "models": sabotage.model}
    return [proof for proof in SLOW_PROOFS if covers[proof]]


def main() -> int:
    proofs = ["core", *SLOW_PROOFS]
    parser = argparse.ArgumentParser(prog="python -m tests.proof.sabotage", description=__doc__)
    parser.add_argument("--only", choices=SABOTAGES, action="append", help="default: all")
    parser.add_argument("--by", choices=proofs, action="append", help="default: all")
    parser.add_argument("--afresh", action="store_true", help="ignore saved progress")
    parser.add_argument("--verbose", action="store_true", help="print each proof's report")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    given = parser.parse_args()
    chosen = given.by or proofs
    if given.record and (given.only or given.by not in (None, ["core"])):
        parser.error("only a full run, or a full run with --by core, is recorded")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, which stops the child processes
    wrong = _run_core(given) if "core" in chosen else 0
    if slow := [proof for proof in chosen if proof in SLOW_PROOFS]:
        wrong += _run_slow_proofs(given, slow)
    return int(bool(wrong))


def _run_core(given: argparse.Namespace) -> int:
    """Return the number of undetected sabotages. Progress is not saved, so every result is of the current code."""
    rows = []
    for name in given.only or SABOTAGES:
        if name == CONTROL:
            by_core(name)  # raises if a test fails
            print(f"{name}: the core suite passes", flush=True)
        elif name in GUARDS:
            failure = by_core(name)
            test = GUARDS[name].test if failure else "none"
            rows.append({"safeguard removed": SABOTAGES[name].safeguard, "detected by": test})
            print(f"{name}: {failure if given.verbose and failure else test}", flush=True)
        else:
            print(f"{name}: not applicable to the core suite", flush=True)
    undetected = sum(row["detected by"] == "none" for row in rows)
    if given.record:
        record("sabotage ARGS='--by core'", {"sabotages": len(rows), "undetected": undetected, "rows": rows})
    return undetected


def _run_slow_proofs(given: argparse.Namespace, proofs: Sequence[str]) -> int:
    """Return the number of wrong results: undetected sabotages, and a control run that failed."""
    progress = ROOT / f"build/sabotage-{code_digest()}.json"
    found: dict[str, dict[str, float | None]] = (
        json.loads(progress.read_text()) if progress.exists() and not given.afresh else {}
    )
    for name in given.only or SABOTAGES:
        for proof in _covering_proofs(SABOTAGES[name]):
            if proof not in proofs:
                continue
            if proof not in found.setdefault(name, {}):
                started_at = time.monotonic()
                output = SLOW_PROOFS[proof](name)
                found[name][proof] = round(time.monotonic() - started_at) if output else None
                progress.parent.mkdir(exist_ok=True)
                progress.write_text(json.dumps(found))
                if given.verbose:
                    print(output, flush=True)
            print(f"{name}: {_detections({proof: found[name][proof]})}", flush=True)
    rows = [
        {"safeguard removed": SABOTAGES[name].safeguard, "detected by": _detections(found[name])}
        for name in SABOTAGES
        if name in found
    ]
    wrong = [row for row in rows if (row["detected by"] == "none") != (row["safeguard removed"] == CONTROL)]
    if given.record:
        record("sabotage", {"sabotages": len(rows) - 1, "undetected": len(wrong), "rows": rows})
    if not (given.only or given.by):  # the run is complete
        progress.unlink()
    return len(wrong)


def _detections(by: Mapping[str, float | None]) -> str:
    return ", ".join(f"{proof} after {seconds} s" for proof, seconds in by.items() if seconds) or "none"


if __name__ == "__main__":
    sys.exit(main())
