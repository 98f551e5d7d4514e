"""The readers, while the servers change between two of their requests or answer only in part."""

import pytest

from outbox.diagnostics.connections import opened
from outbox.diagnostics.facts import OutboxFacts
from outbox.diagnostics.monitoring import status
from outbox.diagnostics.read import site
from outbox.diagnostics.read.foreign_streams import read_foreign_streams
from outbox.errors import NodeUnavailable
from outbox.operations.admin import new_epoch
from outbox.transport import StreamTransport
from tests.support.relay_harness import TOPIC, drain


@pytest.mark.long
def test_epoch_that_begins_during_the_reading_is_not_stale(harness, monkeypatch):
    harness.write(1)
    drain(harness.relay())
    read_ledger = site.read_ledger

    def begin_epoch(*arguments):
        new_epoch(harness.settings())
        harness.write(1)
        drain(harness.relay())
        return read_ledger(*arguments)

    monkeypatch.setattr(site, "read_ledger", begin_epoch)
    found = status(harness.settings())
    assert (found.epoch, found.streams[0].published_batch, found.stale) == (1, 2, None)


def test_topic_with_a_lane_on_a_node_that_is_down_is_unreadable(harness, monkeypatch):
    publishers = StreamTransport.publishers

    def without_a_node(transport, streams):
        down = {f"{TOPIC}:0": NodeUnavailable("down", "CLUSTERDOWN")}
        return {stream: down.get(stream, reply) for stream, reply in publishers(transport, streams).items()}

    monkeypatch.setattr(StreamTransport, "publishers", without_a_node)
    with opened(harness.settings()) as (_, _, transport):
        facts = read_foreign_streams(transport, OutboxFacts(), {TOPIC: ["store"], "clicks": ["store"]}, False)
    assert facts.unreadable == {TOPIC}
