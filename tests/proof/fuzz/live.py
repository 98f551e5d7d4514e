"""Send malformed entries to a running consumer."""

from __future__ import annotations

import subprocess
from collections import Counter
from random import Random

import redis

from outbox.envelope import decode
from outbox.errors import UndecodableEntry
from tests.proof.fuzz.generators import (
    OPTIONAL_FIELDS,
    random_fields,
    valid_entry,
)
from tests.support.relay_harness import TOPIC, RelayHarness, ledger
from tests.support.waiting import eventually

#: Permitted memory growth after the first tenth of the inputs.
MAX_GROWTH_BYTES = 64 << 20
#: The event type whose handler writes and then rejects the event.
REFUSED = "refused"


def fuzz_consumer(harness: RelayHarness, number: int, seed: int) -> tuple[list[str], dict[str, int]]:
    """Send alternating malformed and valid entries to a real consumer, then requeue its dead letters.

    Returns:
        The failures, and the entry counts by outcome.
    """
    harness.make_tables()
    rng, valid = Random(seed), set[str]()
    with harness.redis.pipeline(transaction=False) as pipeline:
        for _ in range(number):
            required = valid_entry(rng, b"credited")
            valid.add(required[b"id"].decode())
            malformed = random_fields(rng, valid_entry(rng, b"credited", b"limited", REFUSED.encode()), OPTIONAL_FIELDS)
            for parts in filter(None, (malformed, [part for pair in required.items() for part in pair])):
                pipeline.execute_command("XADD", harness.key(), "*", *parts)
        pipeline.execute()
    quick = {"CONSUMER_NO_HANDLER_SECONDS": "0.5", "CONSUMER_CHECK_SECONDS": "0.2"}
    command = ("consumer", "run", "tests.proof.fuzz.consumers:consumer")
    process = harness.start(*command, CONSUMER_DEAD_LETTER_LIMIT="0", **quick)  # the default limit would pause it

    def is_drained() -> bool:
        (group,) = harness.redis.xinfo_groups(harness.key())
        waiting = harness.one("SELECT count(*) FROM public.message_failures")
        return (group["lag"], group["pending"], waiting) == (0, 0, 0)

    def totals() -> Counter[str]:
        return Counter(dict(harness.db.execute("SELECT outcome, count(*) FROM public.processed_messages GROUP BY 1")))

    problems = []
    timeout = 60 + number / 10
    eventually(
        is_drained,
        timeout,
        "every entry is acknowledged, and none awaits a retry",
        ignoring=(redis.RedisError, ValueError),
    )
    memory, dead = resident_bytes(process.pid), harness.dead()
    requeue = harness.start("consumer", "dead", "requeue", ledger.name, "--all", "--yes")
    if code := requeue.wait():
        problems.append(f"consumer dead requeue exited with {code}")
    eventually(is_drained, timeout, "the requeued entries are processed")
    if missing := valid - {name for name, times in harness.effects().items() if times == 1}:
        problems.append(f"{len(missing)} valid events were not applied once")
    if kept := harness.one("SELECT count(*) FROM public.effects WHERE type = %s", REFUSED):
        problems.append(f"{kept} writes of rejected events were kept")
    letters = {row[0] for row in harness.db.execute("SELECT stream_id FROM public.dead_letters WHERE event_id IS NULL")}
    known = {row[0] for row in harness.db.execute("SELECT event_id::text FROM public.processed_messages")}
    for receipt, fields in harness.redis.xrange(harness.key()):
        try:
            is_stored = str(decode(TOPIC, fields).id) in known
        except UndecodableEntry:
            is_stored = receipt.decode() in letters
        if not is_stored:
            problems.append(f"entry {receipt.decode()} is neither processed nor a dead letter: {fields!r}")
    if process.poll() is not None:
        problems.append(f"the consumer exited with {process.returncode}")
    if (grown := resident_bytes(process.pid) - memory) > MAX_GROWTH_BYTES:
        problems.append(f"the consumer grew by {grown >> 20} MiB")
    return problems, {"entries": harness.length(), "applied": totals()["applied"], "dead letters": dead}


def resident_bytes(process: int) -> int:
    return (
        int(subprocess.run(["ps", "-o", "rss=", "-p", str(process)], capture_output=True, text=True).stdout or 0) << 10
    )
