"""Which workers count as dead. Each test runs the checks itself, so that none depends on time."""

from __future__ import annotations

import uuid
from contextlib import ExitStack, closing
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from redis.crc import key_slot

from consumer import Consumer
from consumer.worker.crashes.peers import _MISSES, _SUPERVISED_MISSES, PeerWatch
from outbox.errors import TransportError
from outbox.transport import Router
from tests.support.cluster import Cluster
from tests.support.waiting import eventually

KEY = "{@consumers}:presence:ledger"


class Peer:
    """A worker's `PeerWatch`, without its thread."""

    def __init__(self, router: Router, name: str, supervisor: str) -> None:
        self.token = uuid.uuid4()
        state = SimpleNamespace(supervisor=supervisor)
        consumer = Consumer("ledger", topics=["accounts"])
        context: Any = SimpleNamespace(consumer=consumer, token=self.token, name=name, state=state)
        assert router.presence
        self.watch = PeerWatch(context)
        self.presence = self.watch._presence = router.presence("ledger", self.token)

    def check(self) -> None:
        """Run one check, after subscribing again if the last one has found that necessary."""
        if not self.watch._is_subscribed:
            self.watch._subscribe()
        self.watch._check()

    def repair(self) -> None:
        def is_announced() -> bool:
            self.watch.read_soon()
            self.check()
            return self.watch._is_subscribed and self.watch.own in self.presence.read()

        eventually(is_announced, ignoring=(TransportError,))

    def dead(self, checks: int = _MISSES) -> list[str]:
        """Return the names of the dead workers after more checks."""
        self.watch.read_soon()
        for _ in range(checks):
            self.check()
        return [each.name for each in self.watch.take_dead()]

    def disconnect(self) -> None:
        self.presence.close()
        eventually(lambda: self.presence.absent([self.token]))


@pytest.fixture
def join(redis_url, prefix):
    with ExitStack() as stack:

        def create(name: str, url: str | None = None, supervisor: str = "") -> Peer:
            router = stack.enter_context(closing(Router.from_url(url or redis_url, prefix="" if url else prefix)))
            peer = Peer(router, name, supervisor)
            stack.callback(peer.presence.close)
            peer.repair()
            return peer

        yield create


def test_worker_is_dead_after_consecutive_checks_without_its_subscription(join):
    survivor, other = join("survivor"), join("other")
    assert survivor.dead(10) == [], "it is subscribed, although it runs no code, as when a handler holds the GIL"
    other.disconnect()
    assert survivor.dead(_MISSES - 1) == []
    assert survivor.dead(1) == ["other"]
    assert join("replacement").dead() == ["other"], "until it is forgotten"


def test_worker_that_subscribes_again_in_time_is_alive(join):
    survivor, other = join("survivor"), join("other")
    for _ in range(2):
        other.disconnect()
        assert survivor.dead(_MISSES - 1) == []
        other.repair()
        assert survivor.dead(1) == []


def test_worker_that_was_forgotten_announces_itself_again(join):
    survivor, other = join("survivor"), join("other")
    survivor.watch.forget(other.watch.own)
    other.repair()
    other.disconnect()
    assert survivor.dead() == ["other"]


def test_worker_that_has_lost_its_own_subscription_starts_counting_again(join):
    survivor, other = join("survivor"), join("other")
    other.disconnect()
    assert survivor.dead(_MISSES - 1) == []
    survivor.disconnect()
    assert survivor.dead(_MISSES) == []
    assert survivor.dead(1) == ["other"]


def test_departure_is_reported_and_is_no_death(join):
    survivor, other = join("survivor"), join("other")
    assert (survivor.dead(), survivor.watch.has_departures.is_set()) == ([], False)
    other.presence.remove([other.token])
    other.disconnect()
    assert (survivor.dead(), survivor.watch.has_departures.is_set()) == ([], True)


def test_worker_that_reuses_a_name_takes_over_from_its_predecessor(join):
    survivor = join("survivor")
    join("pod-0").disconnect()
    replacement = join("pod-0")
    assert (survivor.dead(), replacement.dead()) == ([], ["pod-0"])


def test_supervisor_with_other_workers_gets_time_to_replace_a_worker(join):
    outsider, sibling = join("outsider"), join("sibling", supervisor="s")
    join("child", supervisor="s").disconnect()
    assert (outsider.dead(), sibling.dead()) == ([], [])
    assert sibling.dead(_SUPERVISED_MISSES) == ["child"]
    sibling.disconnect()
    assert sorted(outsider.dead()) == ["child", "sibling"]


def test_idle_worker_sends_one_command_per_check_and_none_when_alone(join, own_valkey):
    url = own_valkey().url
    first = join("first", url)
    with redis.Redis.from_url(url) as admin:

        def commands() -> dict[str, int]:
            admin.config_resetstat()
            first.check()
            statistics: Any = admin.info("commandstats")
            return {name: each["calls"] for name, each in statistics.items() if "config" not in name}

        assert commands() == {}
        join("second", url)
        assert first.dead() == []
        assert commands() == {"cmdstat_pubsub|numsub": 1}


@pytest.mark.long
def test_announcement_from_before_a_restart_proves_nothing(join, own_valkey):
    server = own_valkey()
    survivor, busy = join("survivor", server.url), join("busy", server.url)
    with redis.Redis.from_url(server.url) as admin:
        admin.save()
        server.kill()
        server.start()
        assert admin.hlen(KEY) == 2
        survivor.repair()
        assert survivor.dead(10) == []
        assert admin.hlen(KEY) == 1
    busy.repair()
    busy.disconnect()
    assert survivor.dead() == ["busy"]


@pytest.mark.long
def test_subscriptions_follow_the_slot_in_a_cluster(join):
    with Cluster(2, replicas=False) as cluster:
        cluster.set_node_timeout(60)
        survivor, other = join("survivor", cluster.url), join("other", cluster.url)
        assert survivor.dead() == []
        source = cluster.owner(KEY)
        list(cluster.move(key_slot(KEY.encode()), source, 1 - source))
        other.repair()
        for _ in range(10):  # it first counts on the old node, which the other worker has left
            survivor.check()
            assert survivor.watch.take_dead() == []
        other.disconnect()
        assert survivor.dead() == ["other"]
