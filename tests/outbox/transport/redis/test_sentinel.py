"""Relay and consumer follow a Sentinel failover without a restart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
import redis

from outbox.embedded import ValkeyServer, redis_servers
from outbox.errors import TransportUnavailable
from outbox.transport import StreamTransport
from tests.support.relay_harness import RelayHarness
from tests.support.sentinels import Watched
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SHORT_INTERVALS = {
    "OUTBOX_REDIS_TIMEOUT_SECONDS": "1",
    "CONSUMER_REDIS_TIMEOUT_SECONDS": "1",
    "CONSUMER_BLOCK_SECONDS": "0.5",
    "CONSUMER_CLAIM_SECONDS": "1",
    "CONSUMER_CHECK_SECONDS": "0.2",
    "CONSUMER_BACKOFF_MAX_SECONDS": "0.3",
}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("valkey9", "killed"),
        pytest.param("valkey9", "hangs", marks=pytest.mark.extended),
        *(
            pytest.param(name, "killed", marks=pytest.mark.extended)
            for name in sorted(redis_servers().keys() - {"valkey9"})
        ),
    ],
)
def test_delivery_continues_after_failover(database_url: str, stack: ExitStack, name: str, how: str) -> None:
    deployment = stack.enter_context(Watched(redis_servers()[name]))
    old = deployment.primary()
    harness = stack.enter_context(RelayHarness(database_url, deployment.url, client=redis.Redis.from_url(old.url)))
    harness.make_tables()
    processes = [
        harness.start(**SHORT_INTERVALS),
        harness.start("consumer", "run", "tests.support.relay_harness:ledger", **SHORT_INTERVALS),
    ]
    ids = harness.write(50)
    eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
    if how == "killed":
        old.kill()
    else:
        old.pause()
        stack.callback(old.resume)
    ids += harness.write(50)
    eventually(lambda: deployment.primary() is not old, message="the replica takes over", ignoring=(ValueError,))
    ids += harness.write(50)
    eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
    # The old primary rejoins as a replica; clients must stay with the new primary.
    old.resume() if how == "hangs" else old.start()
    with redis.Redis.from_url(old.url, protocol=2) as client:
        eventually(lambda: client.role()[0] == b"slave", ignoring=(redis.RedisError,))
    ids += harness.write(50)
    eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
    assert [process.poll() for process in processes] == [None, None]
    assert harness.dead() == 0


def test_unavailable_sentinels_and_unknown_service_are_reported(
    own_valkey: Callable[..., ValkeyServer], closed_ports: list[int]
) -> None:
    for url in (
        f"redis+sentinel://127.0.0.1:{closed_ports[0]},127.0.0.1:{closed_ports[1]}/events",
        f"redis+sentinel://127.0.0.1:{own_valkey().port}/events",
    ):
        transport = StreamTransport.from_url(url, timeout_seconds=1)
        with pytest.raises(TransportUnavailable) as raised:
            transport.markers(["a"])
        assert raised.value.retryable
        transport.close()
