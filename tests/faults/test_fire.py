"""Short runs of `tests.faults.fire`, which kills job producers, workers and relays at random."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from outbox.embedded import ValkeyServer, redis_servers
from pytest_outbox import missing
from tests.faults.fire.run import PREFIX, KillRun
from tests.faults.fire.work import QUEUE
from tests.support.cluster import Cluster
from tests.support.waiting import fault_seconds

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("soak")]
SECONDS = fault_seconds(2, 60)
#: The acceptance configuration (TEST_CASE_TIMES=1) runs more processes, and every server in both topologies.
FULL = SECONDS == 60
PER_ROLE = 4 if FULL else 2
SERVERS = ["valkey9", "redis8", "redis7"]
#: Corruptions, and the violation that the checker must report for each.
DATABASE_CORRUPTIONS = {
    "INSERT INTO effects SELECT * FROM effects LIMIT 1": "missing or duplicate effects: 1 ",
    "DELETE FROM effects WHERE ctid = (SELECT min(ctid) FROM effects)": "missing or duplicate effects: 1 ",
    """UPDATE effects SET started = due - interval '1 ms'
    WHERE ctid = (SELECT min(ctid) FROM effects WHERE due > 'epoch')""": "started early: 1 ",
    """UPDATE effects SET claimed = due - interval '1 ms'
    WHERE ctid = (SELECT min(ctid) FROM effects WHERE due > 'epoch')""": "started early: 1 ",
    """DELETE FROM processed_messages
    WHERE event_id = (SELECT min(event_id::text)::uuid FROM processed_messages)""": "accepted but not applied: 1 ",
    """UPDATE processed_messages SET event_id = gen_random_uuid()
    WHERE event_id = (SELECT min(event_id::text)::uuid FROM processed_messages)""": "applied but not accepted: 1 ",
}
BASE = f"{PREFIX}{{queue/{QUEUE}}}"
REDIS_CORRUPTIONS: dict[tuple[Any, ...], str] = {
    ("SET", f"{BASE}:lock", "1"): "undocumented keys: 1 ",
    ("HSET", f"{BASE}:job:{uuid.UUID(int=1)}", "data", "{}"): "leftover keys: 1 ",
    ("EXPIRE", f"{BASE}:relay", 1000): "keys with a TTL: 1 ",
    ("PERSIST", f"{BASE}:relay"): "",
    ("RPUSH", f"{BASE}:ready:normal", f"{uuid.UUID(int=1)}"): "the queue is empty",
}


def assert_every_role_was_killed(tally: Counter[str]) -> None:
    assert min(tally[f"{role}s killed"] for role in ("producer", "worker", "scheduler", "relay")) > 0


@pytest.mark.extended
@pytest.mark.parametrize("server", SERVERS if FULL else ["valkey9", "redis7"])
def test_jobs_are_applied_once_and_never_early_despite_kills(
    database_url: str, own_valkey: Callable[..., ValkeyServer], server: str, tmp_path: Path
) -> None:
    url = own_valkey(server).url
    with (
        redis.Redis.from_url(url) as client,
        KillRun(database_url, url, [client], tmp_path, max_per_role=PER_ROLE) as run,
    ):
        tally = run.run(SECONDS)
        if server == "valkey9":
            assert_corruption_is_detected(run, client)
    assert_every_role_was_killed(tally)
    assert tally["recorded"] > 50
    assert tally["enqueued"] > 50
    assert tally["with a delay"] > 50


def assert_corruption_is_detected(run: KillRun, client: Any) -> None:
    for statement, expected in DATABASE_CORRUPTIONS.items():
        with run.db.transaction(force_rollback=True):
            assert run.db.execute(statement.encode()).rowcount == 1
            violations = run.recheck()
            assert any(expected in each for each in violations), (statement, violations)
            assert len(violations) == (2 if "not applied" in expected else 1), (statement, violations)
    for command, expected in REDIS_CORRUPTIONS.items():
        assert client.execute_command(*command)
        violations = run.recheck()
        assert any(expected in each for each in violations) if expected else not violations, (command, violations)
        if command[0] in ("SET", "HSET"):
            client.delete(command[1])


@pytest.mark.extended
@pytest.mark.parametrize("server", SERVERS if FULL else ["redis8"])
def test_jobs_survive_kills_on_a_cluster(database_url: str, server: str, tmp_path: Path) -> None:
    program = redis_servers().get(server) or missing(f"no {server}")
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(replicas=False, program=program))
        clients = [stack.enter_context(redis.Redis.from_url(node.url)) for node in cluster.nodes]
        run = stack.enter_context(KillRun(database_url, cluster.url, clients, tmp_path, max_per_role=PER_ROLE))
        tally = run.run(SECONDS)
    assert_every_role_was_killed(tally)
    assert tally["accepted"] > 100


def test_recorded_jobs_survive_kills_and_redis_flushes(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    url = own_valkey().url
    with (
        redis.Redis.from_url(url) as client,
        KillRun(database_url, url, [client], tmp_path, max_per_role=PER_ROLE, flush=True) as run,
    ):
        tally = run.run(SECONDS)
    assert_every_role_was_killed(tally)
    assert tally["flushes"] >= 2
    assert tally["accepted"] > 100
