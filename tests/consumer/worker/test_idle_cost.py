"""The Redis commands of a resting relay and worker, including those inside scripts.

The test steps both loops by a second, as their blocking calls would. The counts do not depend on the machine's speed.
"""

import pytest

from consumer import Consumer, Order
from outbox.scheduler import QUIET_SECONDS
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, drain, note

#: Commands per minute for one topic, and for each further one. The steps omit the threads that list the worker and
#: watch its peers, which send 20.
FIRST_TOPIC = 300 - 20
FURTHER_TOPIC = 72


def run(relay, worker, seconds):
    for _ in range(round(seconds)):
        loop_clock.advance(1)
        relay.run_once()
        worker.run_once()


@pytest.mark.long
@pytest.mark.parametrize("further_topics", [0, 24])
def test_commands_per_minute(scenes, own_valkey, further_topics):
    topics = [TOPIC, *(f"topic-{number}" for number in range(further_topics))]
    consumer = Consumer("ledger", topics=topics)
    consumer.on("credited", order=Order.ANY)(note)
    scene = scenes(own_valkey().url, consumer=consumer)
    scene.relay.close()
    relay = scene.outbox.relay(stream_keep_seconds=3600)  # trimming follows the server's clock
    worker = scene.worker(takeover_seconds=5)
    for topic in topics:
        scene.outbox.write(topic=topic)
    drain(relay)
    run(relay, worker, QUIET_SECONDS / 2)
    assert len(scene.production.effects()) == len(topics)
    for key in scene.redis.scan_iter("*:checkpoints:*"):
        scene.redis.hset(key, "changed", 0)  # the server's clock does not advance with the worker's
    run(relay, worker, 70)  # the scripts of each minute's checks are loaded

    scene.redis.config_resetstat()
    run(relay, worker, 60)
    calls = {name: statistics["calls"] for name, statistics in scene.redis.info("commandstats").items()}
    del calls["cmdstat_config|resetstat"]
    assert sum(calls.values()) <= FIRST_TOPIC + further_topics * FURTHER_TOPIC, calls
