"""A worker trims its replay streams, and inspects none that is empty."""

from __future__ import annotations

from contextlib import ExitStack
from unittest import mock

import pytest

from consumer import Consumer
from consumer.worker.maintenance import INTERVAL_SECONDS
from outbox.transport import StreamTransport, replay_stream
from tests.support import loop_clock
from tests.support.stream_harness import StreamHarness


@pytest.mark.long
def test_only_replay_streams_with_entries_are_inspected(database_url: str, redis_url: str, prefix: str) -> None:
    consumer = Consumer("ledger", topics=["a", "b", "c"])
    consumer.on("note")(lambda event, session: None)
    used = replay_stream("b", "ledger")
    with ExitStack() as stack:
        site = StreamHarness(database_url, redis_url, prefix, stack)
        worker = site.worker(consumer)
        worker.run_once()
        site.redis.xadd(site.key(used), {"data": "1"}, id="1-0")
        site.redis.xgroup_setid(site.key(used), "ledger", "1-0")  # acknowledged long ago
        loop_clock.advance(INTERVAL_SECONDS)
        with mock.patch.object(StreamTransport, "inspect", autospec=True, side_effect=StreamTransport.inspect) as spy:
            worker.run_once()
        assert [call.args[1] for call in spy.call_args_list] == [used]
        assert site.redis.xlen(site.key(used)) == 0
