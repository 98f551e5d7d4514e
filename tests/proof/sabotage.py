"""Takes out, one at a time, what a promise rests on, and sees who notices, and how soon: a check that cannot fail shows nothing.

The soak gets relays or consumers that are broken (tests/faults/sabotage.py), goes through the faults that bring it to light, and has to name
the promise that is broken then. The other proofs run as they always do, on broken code. At first nothing is taken out: then nobody may
complain.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from tests.faults.soak.broken import BrokenConsumer, BrokenRelay, Sabotaged
from tests.faults.soak.run import BEFORE_BARRIER
from tests.proof.evidence import record
from tests.support.paths import ROOT

#: Whoever has not complained by then has not noticed.
MOST_SECONDS = 60
#: What was found before the program was stopped; begin anew after a change.
DONE = ROOT / "build/sabotage.json"


class Sabotage(NamedTuple):
    """What is taken out, in words; from whom; what has to happen in a soak for anybody to suffer from it; and what the soak says then."""

    what: str
    whose: type[Sabotaged]
    faults: Sequence[str]
    complaint: str


_LOST = "events are in the ledger"
NOTHING = "nothing"
SABOTAGES = {
    NOTHING: Sabotage(
        "nothing", BrokenConsumer,
        ["consumers paused", "consumers killed", "relays killed", "streams deleted unread", "PostgreSQL failovers, some lost"], "",
    ),
    "keeps-no-ledger": Sabotage("an event's row in the ledger", BrokenConsumer, ["consumers paused"], "repeated: "),
    "acknowledges-first": Sabotage("acknowledging only after the commit", BrokenConsumer, ["consumers killed"], _LOST),
    "skips-row-check": Sabotage("the barrier's check of the ledger rows", BrokenConsumer, [BEFORE_BARRIER], _LOST),
    "applies-versions-again": Sabotage("versions must be newer: `<=` for `<`", BrokenConsumer, ["consumers paused"], "outdated: "),
    "publishes-before-it-seals": Sabotage("sealing a batch before it is published", BrokenRelay, ["relays killed"], "epochs, and 0 stand-bys"),
    "publishes-anywhere": Sabotage("looking at a stream's marker", BrokenRelay, ["streams deleted unread"], _LOST),
    "ignores-epochs": Sabotage("the epoch", BrokenRelay, ["PostgreSQL failovers, some lost"], _LOST),
}  # fmt: skip


def by_soak(name: str) -> str:
    """What it says of the promise that is broken; nothing if it does not notice."""
    _, whose, faults, complaint = SABOTAGES[name]
    broken = type(name, (whose,), {"whats": [name], "with_faults": faults})
    with broken(seed=5) as running:
        running.patience_seconds = 10  # what is lost never comes
        try:
            running.run(10, most_pause_seconds=3)
        except AssertionError as error:
            assert all(process.poll() is None for process in (*running.relays, *running.consumers)), "one just stopped"
            return str(error) if re.search(complaint, str(error)) else ""
    return ""


#: Breaks the code, and then is the module that follows.
_BROKEN = """
import runpy, sys
from tests.faults import sabotage
(sabotage.RELAYS | sabotage.CONSUMERS).get(sys.argv.pop(1), int)()
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
"""


def by(*program: str) -> Callable[[str], str]:
    def prove(name: str) -> str:
        command = ["timeout", str(MOST_SECONDS), sys.executable, "-uc", _BROKEN, name, *program]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as running:
            assert running.stdout
            said = ""
            for line in running.stdout:
                said += line
                if re.search("[Rr]epeat it|undisturbed: ", line):
                    running.terminate()
                    return said
        assert running.returncode in (0, 124), said  # has gone through it, or was too slow
        return ""

    return prove


PROOFS = {
    "soak": by_soak,
    "crash points": by("tests.proof.crash_points", "handle", "publish", "barrier", "--afresh", "--quick"),
    "models": by("tests.proof.models", "--as-found"),
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.proof.sabotage", description=__doc__)
    parser.add_argument("--only", choices=SABOTAGES, action="append", help="default: all")
    parser.add_argument("--by", choices=PROOFS, action="append", help="default: all")
    parser.add_argument("--afresh", action="store_true", help="also what was tried before (build/sabotage.json)")
    parser.add_argument("--verbose", action="store_true", help="what each proof says")
    parser.add_argument("--record", action="store_true", help="note the figures in the documentation")
    given = parser.parse_args()
    found: dict[str, dict[str, float | None]] = (
        json.loads(DONE.read_text()) if DONE.exists() and not given.afresh else {}
    )
    for name in given.only or SABOTAGES:
        for proof in given.by or PROOFS:
            if proof not in found.setdefault(name, {}):
                begun = time.monotonic()
                said = PROOFS[proof](name)
                found[name][proof] = round(time.monotonic() - begun) if said else None
                DONE.parent.mkdir(exist_ok=True)
                DONE.write_text(json.dumps(found))
                if given.verbose:
                    print(said, flush=True)
            print(f"{name}: {_noticed({proof: found[name][proof]})}", flush=True)
    rows = [
        {"taken out": SABOTAGES[name].what, "noticed by": _noticed(found[name])} for name in SABOTAGES if name in found
    ]
    wrong = [row for row in rows if (row["noticed by"] == "nobody") != (row["taken out"] == NOTHING)]
    if given.record:
        record("sabotage", {"sabotages": len(rows) - 1, "unnoticed": len(wrong), "rows": rows})
    if not (given.only or given.by):  # all is done
        DONE.unlink()
    return int(bool(wrong))


def _noticed(by: Mapping[str, float | None]) -> str:
    return ", ".join(f"{proof} after {seconds} s" for proof, seconds in by.items() if seconds) or "nobody"


if __name__ == "__main__":
    sys.exit(main())
