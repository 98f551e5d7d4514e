"""A reclaim scan ends without the topics that are skipped, and loses neither them nor its place in them."""

from types import SimpleNamespace
from unittest.mock import Mock

from consumer.worker.fetching.reclaim import Reclaimer
from outbox.scheduler import Pace
from tests.support import loop_clock

#: The cursor that follows each page of a stream's pending list.
PAGES = {("imports", None): "5-0", ("imports", "5-0"): None, ("payments", None): None}


def test_skipped_topic_continues_from_its_cursor_before_the_next_scan():
    loop_clock.stop()
    claims = []

    def claim(stream, _seconds, _count, cursor):
        claims.append((stream, cursor))
        return SimpleNamespace(deliveries=[], cursor=PAGES[stream, cursor])

    context = Mock(settings=SimpleNamespace(claim_seconds=30, check_seconds=1))
    context.pace.timer.return_value = Pace().timer()
    deliveries = Mock(has=lambda _state: False)
    subscription = Mock(claim=claim, unclaimable=lambda *_: set())
    reclaimer = Reclaimer(context, subscription, Mock(), deliveries, lambda: ["imports", "payments"])

    def scan(*skipped):
        claims.clear()
        reclaimer.reclaim(skipped)
        return claims

    assert scan() == [("imports", None), ("payments", None)]
    assert scan("imports") == []
    assert reclaimer.due_at == loop_clock.now() + 1
    assert scan() == [("imports", "5-0")]
    assert scan() == []
    assert reclaimer.due_at == loop_clock.now() + 1
