"""Command line of the fuzzer."""

from __future__ import annotations

import argparse
import gc
import os
import sys
import time
from itertools import islice

from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema as schemas
from tests.proof import fuzz
from tests.proof.evidence import record as record_figures
from tests.proof.fuzz.inputs import inputs, try_all
from tests.proof.fuzz.live import MAX_GROWTH_BYTES, fuzz_consumer, resident_bytes
from tests.support.relay_harness import RelayHarness


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.proof.fuzz",
        description=fuzz.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("inputs", nargs="?", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1, help="seed for the inputs")
    parser.add_argument("--entries", type=int, default=2500, help="broken entries for the real consumer")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    args = parser.parse_args()
    started_at = time.monotonic()

    def progress(tried: int, failures: int) -> None:
        rate = tried / (time.monotonic() - started_at)
        line = f"{tried:,} of {args.inputs:,} inputs, {rate:,.0f} per second, {failures} kinds of failures"
        print(f"\r{line}", end="", file=sys.stderr, flush=True)

    gc.freeze()  # speeds up garbage collection
    selected = inputs(args.seed)
    problems = try_all(islice(selected, args.inputs // 10), progress)
    memory = resident_bytes(os.getpid())
    problems += try_all(
        islice(selected, args.inputs - args.inputs // 10), lambda n, failed: progress(n + args.inputs // 10, failed)
    )
    if (grown := resident_bytes(os.getpid()) - memory) > MAX_GROWTH_BYTES:
        problems.append(f"this process grew by {grown >> 20} MiB")
    seconds = time.monotonic() - started_at
    print(
        f"\r{args.inputs:,} inputs in {seconds:.0f} s, {args.inputs / seconds:,.0f} per second; testing the consumer",
        flush=True,
    )
    found, totals = _fuzz_on_new_servers(args.entries, args.seed)
    problems += found
    print(", ".join(f"{number:,} {name}" for name, number in totals.items()), flush=True)
    print("\n".join(problems) or "every input was accepted or rejected cleanly")
    if args.record:
        record_figures("fuzz", {"inputs": args.inputs, **totals, "failures": len(problems)})
    return int(bool(problems))


def _fuzz_on_new_servers(entries: int, seed: int) -> tuple[list[str], dict[str, int]]:
    with PostgresServer() as postgres, ValkeyServer() as valkey:
        for branch in ("outbox", "consumer"):
            schemas.upgrade(postgres.url, branch)  # type: ignore[arg-type]
        with RelayHarness(postgres.url, valkey.url) as harness:
            return fuzz_consumer(harness, entries, seed)


if __name__ == "__main__":
    sys.exit(main())
