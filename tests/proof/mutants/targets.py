"""The modules to mutate, their equivalent mutants, and the tests that cover each mutation."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from tests.proof.mutants.mutations import Mutation, enclosing, functions, mutations
from tests.support.paths import ROOT

EQUIVALENT = Path(__file__).parent / "equivalent.txt"
#: Correctness-critical modules by directory, most important first.
_SOURCES = {
    "outbox/transport/stream/{}.lua": "publish marker inspect hold forget find",
    "outbox/transport/redis/{}.lua": "pieces lease checkpoints",
    "outbox/relay/{}.py": (
        "loop sealer publisher context streams backpressure failures inspection maintenance retention trimming "
        "memory_limits epochs"
    ),
    "outbox/relay/recovery/{}.py": "catch_up lost_events lease succession backfill backfill_range replay_writer",
    "outbox/store/{}.py": (
        "windows batches epochs events groups moves partitions pauses retention statements status leases"
    ),
    "outbox/{}.py": "inserts",
    "consumer/ledger/{}.py": (
        "processed versions retries dead_letters retention session statements checkpoints gaps lost_events "
        "insert_settings origins missing_versions polls"
    ),
    "consumer/ledger/operator/{}.py": "actions operations selection sequences",
    "consumer/worker/{}.py": "deliveries acknowledgement_delay renewal polling",
    "consumer/worker/restores/{}.py": "checkpoints takeover gaps backfill lost_events",
    "consumer/processing/{}.py": (
        "runner barrier gateway durability bookkeeping planning unit_queue outcomes decoding processor recovery"
    ),
    "consumer/processing/failures/{}.py": "policy",
    "consumer/processing/ordering/{}.py": "version_rules",
    "consumer/processing/sql/{}.py": "pipeline",
    "consumer/processing/lending/{}.py": "transactions savepoints",
    "outbox/transport/queue/{}.lua": (
        "queue queue_publish queue_claim queue_settle queue_hold queue_group queue_inspect"
    ),
}
MODULES = [pattern.format(name) for pattern, names in _SOURCES.items() for name in names.split()]
#: Tests that may kill a mutant. They run against one Redis version.
TESTS = ["tests/outbox", "tests/consumer", "tests/migrations"]
TEST_FILTER = (
    "not redis7 and not redis8 and not browser and not compose and not plugin and not embedded and not benchmarks"
)
#: Placeholder for unknown coverage.
ANYWHERE = "anywhere"


def mutations_of(module: str) -> list[Mutation]:
    """Return all mutations of a module."""
    return mutations(ROOT / module, module)


def equivalent() -> dict[str, str]:
    """Return the reason for each equivalent mutant, by name."""
    lines = EQUIVALENT.read_text().splitlines() if EQUIVALENT.exists() else []
    return dict(line.split(maxsplit=1) for line in lines if line and not line.startswith(("#", " ")))


def covering_tests(mutation: Mutation, text: str, by_place: dict[str, list[str]]) -> set[str]:
    """Return the tests that cover the mutated statement or, for a definition, its uses."""
    if mutation.path.endswith(".lua"):
        return set(by_place[mutation.path])
    known = functions(text)

    def among(lines: Sequence[int]) -> set[str]:
        return {test for line in lines for test in by_place[place_of(mutation.path, known, line)]}

    first, last = mutation.lines
    lines = text.splitlines()
    defined = re.match(r"\s*(?:self\.)?_?(\w+)(?:: [^=]+)? = ", lines[first - 1])
    if defined and (not mutation.function or mutation.function.endswith("__init__")):
        uses = re.compile(rf"\b_?{defined[1]}\b", re.IGNORECASE)
        places = [
            line
            for start, end, name in known
            if not name.endswith("__init__") and uses.search("\n".join(lines[start - 1 : end]))
            for line in range(start + 1, end + 1)
        ]
        if found := among(places):
            return found
    return among(range(first, last + 1)) or set(by_place[ANYWHERE])


def place_of(path: str, known: list[tuple[int, int, str]], line: int) -> str:
    """Identify a line relative to its function, so that edits elsewhere do not affect it."""
    return ":".join(map(str, (path, *enclosing(known, line))))
