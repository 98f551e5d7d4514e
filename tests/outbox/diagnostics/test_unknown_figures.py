"""A figure that is unknown is never shown as zero, and one that is known still is."""

from dataclasses import replace

import pytest

from consumer.dashboard import summary
from outbox.cli import top_screen
from outbox.cli.status_text import QUEUE_COLUMNS, queue_cells, status_lines
from outbox.diagnostics import rates
from outbox.diagnostics.facts import ForeignFacts, LedgerFacts
from outbox.diagnostics.judge.consumers import Failures, consumer_statuses
from outbox.diagnostics.judge.queues import queue_status
from outbox.diagnostics.judge.states import consumer_states
from outbox.errors import NodeUnavailable
from outbox.transport import QueueState, StreamState
from outbox.transport.stream.backlogs import GroupBacklog, StreamBacklog
from tests.outbox.diagnostics.sites import (
    MARKER,
    NAME,
    QUEUE,
    TOPIC,
    emptied,
    overview,
    producer,
    report,
    reports,
    subscriber,
    tables,
    unavailable,
)

NO_JOBS = QueueState("mail", {"ready": 0, "running": 0, "delayed": 0}, 0, None, None, NAME, {"normal": 0})
DOWN = unavailable()
EARLIER_OWNER = LedgerFacts(dead={(QUEUE, "former"): 5}, waiting={})


def foreign_queue(sources):
    foreign = ForeignFacts(queues={QUEUE: StreamState(0, 0, 0, [])}, jobs={QUEUE: NO_JOBS})
    return subscriber(ledger=tables(QUEUE, sources=sources), reports=reports(report(topics=[QUEUE])), foreign=foreign)


#: The facts, and the consumer's backlog and dead letters.
CASES = {
    "producer": (producer(), 0, 0),
    "subscriber": (subscriber(), 0, 0),
    "no report": (producer(reports=reports()), 0, None),
    "Redis is down": (DOWN, None, None),
    "lost foreign stream": (emptied(subscriber()), None, 0),
    "lost stream that was never read": (emptied(subscriber(ledger=tables())), None, 0),
    "stream that awaits its first event": (emptied(subscriber(ledger=tables()), is_running=True), 0, 0),
    "queue": (producer(QUEUE, queues=[NO_JOBS]), 0, 0),
    "lost queue": (producer(QUEUE, marker=None, queues=[NO_JOBS]), None, 0),
    "queue on a cluster node that is down": (producer(QUEUE, marker=NodeUnavailable("down", "CLUSTERDOWN")), None, 0),
    "queue without an outbox": (foreign_queue([]), 0, 0),
    "lost foreign queue": (foreign_queue([QUEUE]), None, 0),
}


@pytest.mark.parametrize(("facts", "backlog", "dead"), CASES.values(), ids=CASES)
def test_every_view_agrees(facts, backlog, dead):
    found = overview(facts)
    [state] = consumer_states(found.status)
    assert (state.backlog, state.lag_seconds, state.dead, state.waiting) == (backlog, backlog, dead, dead)
    assert {group.dead for stream in found.status.streams for group in stream.groups} <= {dead}
    assert ("no backlog" in "\n".join(status_lines(found, [state])).lower()) == (backlog == 0)
    stages = {each.name: each.count for each in summary.stages(rates.StatusSnapshot(0, found, None))}
    assert (stages["consumers"], stages["failures"]) == (backlog, dead)


@pytest.mark.parametrize(
    ("facts", "is_whole", "expected"),
    [
        (producer(QUEUE), True, ("0", "0", "0", "0")),
        (producer(QUEUE, reports=reports(), ledger=tables(QUEUE)), True, ("0", "0", "0", "0")),
        (producer(QUEUE, reports=reports()), True, ("0", "0", "?", "?")),
        (producer(QUEUE, reports=reports(), ledger=EARLIER_OWNER), True, ("0", "0", "?", "5")),
        (producer(QUEUE), False, ("0+", "0+", "0", "0")),
    ],
    ids=["report", "tables", "neither", "earlier owner", "lost"],
)
def test_queue_table(facts, is_whole, expected):
    status = queue_status(NO_JOBS, NAME, Failures.of(facts, consumer_statuses(facts)), is_whole=is_whole)
    cells = dict(zip(QUEUE_COLUMNS, queue_cells(status), strict=True))
    assert tuple(cells[name] for name in ("delayed", "running", "waiting", "dead")) == expected


@pytest.mark.parametrize(("facts", "expected"), [(producer(), 0), (DOWN, None)], ids=["idle", "Redis is down"])
def test_rates(facts, expected, monkeypatch):
    monkeypatch.setattr(rates, "site_overview", lambda *_: overview(facts))
    before = replace(rates.take_snapshot(None), at=-1.0)
    measured = rates.take_snapshot(None, before=before).rates
    assert (measured.published, measured.applied_by(), measured.applied_by(NAME)) == (expected,) * 3


def test_backlog_of_which_one_outbox_is_lost_is_a_lower_bound():
    stream = StreamBacklog(2, 2, MARKER, [GroupBacklog(NAME, True, 0, None, 2, 1.0, 1.0)])
    ledger = tables(sources=[TOPIC, f"{TOPIC}:outbox=eu"])
    found = overview(subscriber(ledger=ledger, foreign=ForeignFacts({TOPIC}, {TOPIC: stream})))
    snapshot = rates.StatusSnapshot(0, found, None)
    [state] = consumer_states(found.status)
    assert state.detail.startswith("2+ unprocessed events")
    assert [f"{each.count:,}" for each in summary.stages(snapshot) if each.name == "consumers"] == ["2+"]
    table = top_screen._streams(snapshot, {NAME: state.state}, 200, 10)
    assert [[cell.plain for cell in table.columns[number].cells] for number in (1, 4)] == [[NAME, "?"], ["2", "?"]]
