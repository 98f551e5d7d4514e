"""The problems that follow from a site's facts, at the default thresholds of 60 seconds and 10 failing events."""

import re
import uuid
from dataclasses import replace

import pytest

from outbox.diagnostics.facts import ForeignFacts, LossFacts, OutboxFacts, RedisFacts, ReportFacts
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.judge.problems import BY_HARM, problems
from outbox.diagnostics.models import Overview, Thresholds
from outbox.diagnostics.read.redis import unread_streams
from outbox.errors import AccessDenied
from outbox.store import StoredPause
from outbox.store.recorded_tables import RecordedTable
from outbox.store.status import DelayedCount
from outbox.transport.copies import Comparison, Differences, Progress
from outbox.transport.losses import LossRecord
from outbox.transport.readers import readers_by_topic
from outbox.transport.reports import LOST, LOST_APPLIED, AbsentOutbox, BlockingRun, ReuseSummary, ScheduleSummary
from outbox.transport.workers import RunningCall, WorkerReport
from tests.outbox.diagnostics.sites import (
    NAME,
    NOW,
    PAUSED_AT,
    QUEUE,
    TOPIC,
    emptied,
    failures,
    gaps,
    kept_copy,
    overview,
    producer,
    queue,
    report,
    reporting,
    reports,
    subscriber,
    tables,
    unavailable,
    with_outbox,
    without_group,
)

DENIED = AccessDenied("no permission", "NOPERM")
UNREADABLE = ForeignFacts(streams={TOPIC: DENIED}, unreadable={TOPIC})
DAY = 86_400
SILENT = {"reported_seconds": 61.0}
LEFT = {"topics": ["clicks"]}
CLICKS = {"clicks": False}
FULL = {"pauses": {TOPIC: StoredPause("length", 5.0)}}
FULL_QUEUE = {"pauses": {QUEUE: StoredPause("memory", 5.0)}}
KEEPER = report(copies=[kept_copy()])
ABSENT_EU = [AbsentOutbox(TOPIC, "eu")]


def failing(topic):
    return failures("retrying", 50, 600.0, stream=topic)


def beside(other, **redis):
    """Return a producer whose Redis also has the report of another database's consumer."""
    return producer(reports=reports(report(), other), **redis)


def waiting(state, overdue, *, seconds=1.0, cause="TimeoutError", workers=0, reported=1.0, **fields):
    """Return a producer without a backlog, whose local consumer has an event that was due `overdue` seconds ago."""
    ledger = tables(failures=failures(state, 1, seconds, cause, overdue_seconds=overdue), **fields)
    return producer(ledger=ledger, workers=workers, idle=reported, consumer={"reported_seconds": reported})


def unsealed(seconds, **outbox):
    return {"unsealed": {TOPIC: (1, seconds)}, **outbox}


def delayed(overdue=0.0, topic=TOPIC, **outbox):
    return {"delayed_events": {topic: DelayedCount(5, 2 if overdue else 0, overdue)}, **outbox}


def only_delayed(facts, **fields):
    return replace(facts, outbox=replace(facts.outbox, **delayed(**fields)))


def lost(seconds=1, *, behind=(), incomplete=()):
    record = LossRecord(int(NOW - seconds), None, frozenset([TOPIC]), {}, frozenset(incomplete))
    return producer(losses=[LossFacts(record, True, behind)])


def recorded_table(topic="prices", consumers=(), **fields):
    table = RecordedTable("prices", topic, "price", [], "f", 1, **fields)
    return producer(outbox={"tables": [table]}, reports=reports(report(), *consumers))


def unfilled(*consumers):
    """Return a producer that has not recorded the existing rows of the table on `TOPIC`."""
    return recorded_table(TOPIC, consumers, is_filled=False)


def converted(*consumers, seconds=600.0):
    """Return a producer whose table on `TOPIC` was converted, as a relay noted that long ago."""
    return recorded_table(TOPIC, consumers, stale="its column cents was converted", changed=7, changed_seconds=seconds)


def just_converted(*consumers, awaits_relay):
    """Return a producer whose table on `TOPIC` has a conversion that no relay has noted."""
    return recorded_table(TOPIC, consumers, stale="its column cents was converted", awaits_relay=awaits_relay)


def stopped(site):
    return replace(site, redis=replace(site.redis, checkpoint_workers={NAME: 0}))


def compared(changed, progress=None, **fields):
    """Return the report of a kept copy whose last resync followed this change."""
    last = Comparison("restore", 0, Differences(), changed=changed, **fields)
    return report(copies=[replace(kept_copy(), last=last, progress=progress)])


def copying(**fields):
    return reporting(copies=[kept_copy(**fields)])


def stopped_copying(seconds, **fields):
    """Return a producer whose consumer's last worker has stopped this long ago."""
    return producer(workers=0, consumer={"reported_seconds": seconds, "copies": [kept_copy(**fields)]})


def copying_elsewhere(**redis):
    """Return a producer whose consumer also keeps a copy of the topic ``clicks``, which does not fit."""
    consumer = {"topics": [TOPIC, "clicks"], "copies": [kept_copy("clicks", mismatch="another key")]}
    return producer(consumer=consumer, **redis)


def scheduled(state, seconds=0.0, workers=1, run=None, is_ahead=False, **fields):
    blocked_by = run and BlockingRun("1", *run)
    schedule = ScheduleSummary(
        "report", "hourly", None, PAUSED_AT, state, overdue_seconds=seconds, blocked_by=blocked_by, is_ahead=is_ahead
    )
    return queue(ledger=tables(QUEUE, schedules=[schedule], **fields), workers=workers)


def namesakes(database, topic):
    """Return a producer whose consumer has a second worker with this database and topic."""
    services = [("first", TOPIC), (database, topic)]
    workers = [WorkerReport(NAME, "w", "p", [topic], 1, 1.0, 0, [], database=database) for database, topic in services]
    return producer(reports=ReportFacts({NAME: report()}, workers), published=CLICKS)


def calling(seconds, timeout=None, consumer=NAME, topic=QUEUE):
    """Return the reports of a site in which a call of this consumer has been running for `seconds`."""
    call = RunningCall(topic, "send", uuid.UUID(int=1), 1, seconds, timeout)
    return ReportFacts(
        {NAME: report(topics=[topic])}, [WorkerReport(consumer, "w", "web-7", [topic], 1, DAY, 1, [call])]
    )


def behind_a_call(waited, seconds, **call):
    """Return a queue whose ready job has `waited` that long, while a call has been running for `seconds`."""
    return queue(ready=1, running=1, oldest=waited, reports=calling(seconds, **call))


def acknowledged_recently():
    """Return a producer whose stopped consumer has finished an old batch, which only Redis shows so far."""
    before, after = producer(age=300, workers=0), producer(workers=0)
    stream = replace(before.redis.streams[0], state=after.redis.streams[0].state)
    return replace(before, redis=replace(before.redis, streams=[stream]), totals=before.totals | after.totals)


def misspelt_by_the_producer():
    facts = without_group(producer("ordres", published={TOPIC: False}), is_declared=False)
    return replace(facts, ledger=tables())


def unread_and_lost(age, **fields):
    """Return a producer that retains events for 5 seconds, and whose stream has no consumer and is not in Redis."""
    return without_group(producer(marker=None, retention_seconds=5, **fields), is_declared=False, age=age)


def in_transaction(facts, seconds):
    return replace(overview(facts), oldest_transaction_seconds=seconds)


#: By code and name: the facts, the code's level or None if it stays quiet, and the levels of any other problems.
CASES = {
    "redis-unavailable": {
        "healthy producer": (producer(), None),
        "healthy subscriber": (subscriber(), None),
        "healthy queue": (queue(), None),
        "down": (unavailable(), "error"),
    },
    "stale-relay": {
        "current": (producer(stale=None), None),
        "stale": (producer(stale="This database is a copy. Stop its relay."), "error"),
        "explains a backlog": (producer(stale="A copy.", outbox=unsealed(600, relays=0)), "error"),
    },
    "relay-missing": {
        "nothing to publish": (producer(outbox={"relays": 0}), "warning"),
        "an event during a restart": (producer(outbox=unsealed(10, relays=0)), "warning"),
        "an event for 11 s": (producer(outbox=unsealed(11, relays=0)), "error"),
        "a delayed event that is not due": (producer(outbox=delayed(relays=0)), "warning"),
        "a delayed event during a restart": (producer(outbox=delayed(10, relays=0)), "warning"),
        "a delayed event for 11 s": (producer(outbox=delayed(11, relays=0)), "error"),
        "a subscriber's first event is delayed": (
            only_delayed(with_outbox(subscriber(), is_used=False), overdue=11, topic="invoices"),
            "error",
        ),
        "moved outbox": (producer(outbox={"is_moved": True}), "error"),
        "behind a pooler": (producer(outbox=unsealed(0.1, relays=None)), None),
        "unused outbox of a subscriber": (with_outbox(subscriber(), is_used=False), None),
    },
    "stream-unusable": {
        "own stream": (producer(marker=DENIED), "error"),
        "foreign stream, which is not called lost": (
            subscriber(ledger=tables(sources=[f"{TOPIC}:outbox=eu"]), foreign=UNREADABLE),
            "error",
        ),
        "foreign stream of a producer": (
            with_outbox(subscriber(foreign=UNREADABLE)),
            "warning",
        ),
        "Redis is down": (unavailable(), None, {"redis-unavailable": "error"}),
    },
    "backlog-old": {
        "10 s": (producer(outbox=unsealed(10)), None),
        "11 s": (producer(outbox=unsealed(11)), "warning"),
        "60 s": (producer(outbox=unsealed(60)), "warning"),
        "61 s": (producer(outbox=unsealed(61)), "error"),
        "sealed but unpublished": (
            producer(marker=None, age=61),
            "error",
            {"group-missing": "warning", "group-behind": "warning"},
        ),
        "Redis is down": (unavailable(outbox=unsealed(61)), None, {"redis-unavailable": "error"}),
    },
    "delayed-overdue": {
        "not due": (producer(outbox=delayed()), None),
        "unknown": (producer(outbox={"delayed_events": None}), None),
        "a topic's first event": (producer(outbox=delayed(topic="clicks"), ledger=tables("clicks")), None),
        "10 s": (producer(outbox=delayed(10)), None),
        "11 s": (producer(outbox=delayed(11)), "warning"),
        "60 s": (producer(outbox=delayed(60)), "warning"),
        "61 s": (producer(outbox=delayed(61)), "error"),
        "behind a pooler": (producer(outbox=delayed(61, relays=None)), "error"),
        "stale relay": (producer(stale="A copy.", outbox=delayed(61)), None, {"stale-relay": "error"}),
        "Redis is down": (unavailable(outbox=delayed(61)), None, {"redis-unavailable": "error"}),
    },
    "events-lost": {
        "applied": (reporting(failures=failures("dead", cause=LOST_APPLIED, keys=["tea"])), "error"),
        "not applied": (reporting(failures=failures("dead", 10, cause=LOST, recent=10)), "error"),
        "another cause": (reporting(failures=failures("dead")), None, {"dead-letters": "error"}),
    },
    "hook-failed": {
        "a notice": (reporting(failures=failures("dead", cause="hook_failed")), "error"),
        "many notices": (reporting(failures=failures("dead", 1000, cause="hook_failed", recent=1000)), "error"),
        "another cause": (reporting(failures=failures("dead")), None, {"dead-letters": "error"}),
    },
    "redis-data-lost": {
        "stream on a cluster node that is down": (subscriber(foreign=ForeignFacts(unreadable={TOPIC})), None),
        "lost stream of a consumer that has moved": (
            subscriber(reports=replace(reports(report()), leftovers={NAME}), foreign=ForeignFacts()),
            None,
        ),
        "complete recovery": (lost(), None),
        "unfinished recovery": (lost(2 * DAY, behind=[TOPIC]), "error"),
        "incomplete for less than a day": (lost(DAY - 1, incomplete=[TOPIC]), "error"),
        "incomplete for a day": (lost(DAY, incomplete=[TOPIC]), "warning"),
        "stream of a stopped consumer": (emptied(subscriber()), "error"),
        "stream of a running consumer": (emptied(subscriber(), is_running=True), "warning"),
        "stream beside an unused outbox": (with_outbox(emptied(subscriber()), is_used=False), "error"),
        "stream of one of two outboxes": (subscriber(ledger=tables(sources=[TOPIC, f"{TOPIC}:outbox=eu"])), "warning"),
        "stream that the consumer has left": (subscriber(ledger=tables(sources=[TOPIC, "clicks"])), None),
    },
    "table-unrecorded": {
        "intact": (recorded_table(), None),
        "disabled trigger": (recorded_table(fault="its trigger is disabled"), "error"),
        "hidden state": (recorded_table(is_state_hidden=True), "warning"),
        "existing rows, for handlers": (unfilled(), "warning"),
        "existing rows, for a kept copy": (unfilled(KEEPER), None),
        "existing rows, for both": (unfilled(KEEPER, report("search")), "warning"),
        "conversion, for handlers": (converted(), "error"),
        "conversion, for a resynced copy": (converted(compared(7)), None),
        "conversion, for both": (converted(compared(7), report("search")), "error"),
        "conversion, for no consumer": (recorded_table(stale="it was converted", changed=7), "warning"),
        "conversion that a relay is about to note": (just_converted(compared(6), awaits_relay=True), "warning"),
        "conversion that no relay can note": (just_converted(compared(6), awaits_relay=False), "error"),
        "the same, in an earlier resync": (just_converted(compared(6, Progress("fill")), awaits_relay=False), "error"),
        "conversion before the resync": (converted(compared(6), seconds=120), "warning"),
        "conversion whose resync does not begin": (converted(compared(6), seconds=121), "error"),
        "conversion, for a stopped worker": (stopped(converted(compared(6), seconds=1)), "error"),
        "conversion whose resync has lost its worker": (stopped(converted(compared(6, Progress("restore")))), "error"),
        "conversion during the resync": (converted(compared(6, Progress("restore"))), "warning"),
        "conversion in one of several outboxes": (converted(compared(7, outboxes=["eu", "us"])), "error"),
        "refused renewal": (recorded_table(slow="the schema is frozen"), "warning"),
    },
    "copy-unsynced": {
        "equal": (copying(), None),
        "filling": (copying(is_filled=False, last=None, progress=Progress("fill", delay="a scan")), None),
        "corrected": (copying(found={"missing": 1, "extra": 1, "different": 1}), None),
        "mismatch": (copying(mismatch="another key"), "error"),
        "stalled": (copying(progress=Progress("fill", is_stalled=True)), "error"),
        "rejected rows": (copying(found={"rejected": 1}), "error"),
        "not described": (copying(is_described=False), "warning"),
        "never described": (copying(is_described=False, idle_seconds=120), "error"),
        "kept rows": (copying(found={"kept": 1}), "error"),
        "kept rows, and a resync that keeps them": (copying(found={"kept": 1}, progress=Progress("retry")), "error"),
        "kept rows, and a resync that deletes them": (
            copying(found={"kept": 1}, progress=Progress("command", may_delete=True)),
            "warning",
        ),
        "kept rows during a deployment": (copying(found={"kept": 1}, awaits_deployment=True), "warning"),
        "undone rows": (copying(found={"undone": 1}), "error"),
        "dead letter": (copying(dead_letters=1), "error"),
        "discard": (copying(has_discards=True, idle_seconds=119), "warning"),
        "discard that no resync follows": (copying(has_discards=True, idle_seconds=120), "error"),
        "discard without a worker": (stopped_copying(61, has_discards=True), "error"),
        "resync": (copying(progress=Progress("restore", seconds=900)), None),
        "resync during a restart": (stopped_copying(30, progress=Progress("restore", is_abandoned=True)), None),
        "resync without a worker": (stopped_copying(61, progress=Progress("restore")), "error"),
        "equal without a worker": (stopped_copying(61), None),
        "emptied without a worker": (stopped_copying(61, may_be_emptied=True), "error"),
        "deployment without a worker": (stopped_copying(61, awaits_deployment=True), "error"),
        "field that is no longer published": (copying(absent=["cents"], frozen=["cents"]), "error"),
        "shared table": (copying(last=replace(kept_copy().last, shared_with=["topic a of consumer b"])), "warning"),
        "shared table after a migration": (
            copying(last=replace(kept_copy().last, shared_with=["topic a of consumer b"], follows_change=True)),
            "error",
        ),
        "emptied": (copying(may_be_emptied=True), "warning"),
        "deployment": (copying(awaits_deployment=True), "warning"),
        "fill waits long": (
            copying(is_filled=False, progress=Progress("fill", delay="a lock", seconds=200)),
            "warning",
        ),
        "fill waits briefly": (copying(is_filled=False, progress=Progress("fill", delay="a lock", seconds=9)), None),
        "long fill advances": (copying(is_filled=False, progress=Progress("fill", 5, 9, seconds=200)), None),
        "absent field": (copying(absent=["cents"]), "warning"),
        "in its tables": (subscriber(ledger=tables(copies=[kept_copy(absent=["cents"])])), "warning"),
        "unreadable table": (subscriber(reports=reports(report(copies=[kept_copy(absent=["cents"])]))), "warning"),
        "of another outbox": (copying(outbox="eu", mismatch="another key"), None),
        "of another producer": (copying_elsewhere(published={"clicks": True}), None),
        "of another producer, without events": (copying_elsewhere(described=frozenset(["clicks"])), None),
    },
    "outbox-refused": {
        "refused": (reporting(refused_topics=[TOPIC]), "error"),
        "accepted": (reporting(), None),
    },
    "database-copy": {
        "refused 60 s ago": (reporting(refused_seconds=60), "error"),
        "refused 61 s ago": (reporting(refused_seconds=61), None),
    },
    "consumer-gap": {
        "backfilling": (reporting(gaps=gaps("backfilling")), "warning"),
        "skipped": (reporting(gaps=gaps("skipped")), "warning"),
        "stalled": (reporting(gaps=gaps("stalled")), "error"),
        "expired": (reporting(gaps=gaps("expired")), "error"),
        "in another outbox": (reporting(gaps=gaps("expired", f"{TOPIC}:outbox=eu")), None),
    },
    "consumer-absent": {
        "stopped without a backlog": (producer(workers=0), None),
        "stopped, 10 s": (producer(age=10, workers=0), None),
        "stopped, 11 s": (producer(age=11, workers=0), "error"),
        "killed, 60 s": (producer(age=60, workers=None, idle=61, consumer=SILENT), None),
        "killed, 61 s": (producer(age=61, workers=None, idle=61, consumer=SILENT), "error"),
        "subscriber, 10 s": (subscriber(age=10, workers=0), None),
        "subscriber, 11 s": (subscriber(age=11, workers=0), "error"),
        "subscriber with an unused outbox": (with_outbox(subscriber(age=11, workers=0), is_used=False), "error"),
        "subscriber with an outbox": (with_outbox(subscriber(age=11, workers=0)), "error"),
        "subscriber with a named outbox": (with_outbox(subscriber(age=11, workers=0), name="eu"), "error"),
        "running, but has left the topic": (producer(age=61, idle=61, consumer=LEFT, published=CLICKS), "error"),
        "acknowledged since the relay stored its progress": (acknowledged_recently(), None),
        "ready job without a consumer, 10 s": (queue(ready=1, oldest=10, is_owned=False), None),
        "ready job without a consumer, 11 s": (queue(ready=1, oldest=11, is_owned=False), "error"),
        "delayed job that is not due": (queue(delayed=1, due=3600, age=300, workers=0), None),
        "delayed job that is overdue": (queue(delayed=1, due=-11, age=300, workers=0), "error"),
        "requeued during a restart": (waiting("requeued", 10, seconds=DAY), None),
        "requeued, 11 s": (waiting("requeued", 11), "error"),
        "requeued for a killed worker, 60 s": (waiting("requeued", 60, workers=None, reported=61), None),
        "requeued for a killed worker, 61 s": (waiting("requeued", 61, workers=None, reported=61), "error"),
        "requeued for a busy worker": (waiting("requeued", 600, workers=1), None),
        "requeued in a pause": (waiting("requeued", 600, paused_at=PAUSED_AT), None, {"operator-pause": "warning"}),
        "requeued while Redis is down": (
            unavailable(ledger=tables(failures=failures("requeued", overdue_seconds=600))),
            None,
            {"redis-unavailable": "error"},
        ),
        "requeued according to a stopped worker": (
            producer(workers=0, consumer={"failures": failures("requeued", overdue_seconds=11)}),
            "error",
        ),
        "overdue retry": (waiting("retrying", 11), "error", {"consumer-retrying": "warning"}),
        "postponed until tomorrow": (waiting("postponed", -DAY, seconds=DAY, reported=DAY), None),
        "postponed and overdue": (waiting("postponed", 11), "error"),
        "parked during a restart": (
            waiting("parked", -600, seconds=600, cause="gap", reported=60),
            None,
            {"events-parked": "warning"},
        ),
        "parked without a worker": (
            waiting("parked", -600, seconds=600, cause="gap", reported=61),
            "error",
            {"events-parked": "warning"},
        ),
        "paused according to its tables": (
            producer(age=300, workers=0, ledger=tables(paused_at=PAUSED_AT)),
            None,
            {"operator-pause": "warning"},
        ),
        "paused according to a stopped worker": (
            producer(age=300, workers=0, consumer={"paused_at": PAUSED_AT}),
            "error",
            {"operator-pause": "warning"},
        ),
    },
    "consumer-stalled": {
        "60 s": (producer(age=60, consumer=SILENT), None),
        "61 s": (producer(age=61, consumer=SILENT), "error"),
        "in a slow handler": (producer(age=300, idle=300, consumer=SILENT), "error"),
        "requeued, 60 s": (waiting("requeued", 60, workers=1, reported=61), None),
        "requeued, 61 s": (waiting("requeued", 61, workers=1, reported=61), "error"),
        "requeued behind a long job": (
            queue(
                ledger=tables(QUEUE, failures=failures("requeued", stream=QUEUE, overdue_seconds=600)), consumer=SILENT
            ),
            None,
        ),
        "behind a call, for over an hour": (behind_a_call(3601, 3601), "error"),
        "behind a call, for an hour": (behind_a_call(3600, DAY), None, {"group-behind": "warning"}),
        "behind a call of an hour": (behind_a_call(DAY, 3600), None, {"group-behind": "warning"}),
        "behind a call within its timeout": (behind_a_call(DAY, DAY, timeout=DAY), None, {"group-behind": "warning"}),
        "beside another consumer's call": (behind_a_call(DAY, DAY, consumer="pdf"), None, {"group-behind": "warning"}),
        "a long call without a backlog": (queue(running=1, reports=calling(DAY)), None),
        "an event hangs, while others progress": (producer(age=3601, reports=calling(3601, topic=TOPIC)), "error"),
        "polls without a report": (producer(age=61, workers=None, reports=reports()), "error"),
        "reported 60 s ago": (producer(age=61, consumer={"reported_seconds": 60}), None, {"group-behind": "warning"}),
    },
    "consumer-paused": {
        "a topic, which explains its backlog": (
            producer(age=300, consumer={"paused_topics": {TOPIC: "waiting"}}),
            "error",
        ),
        "a topic, stopped since": (producer(workers=0, consumer={"paused_topics": {TOPIC: "waiting"}}), None),
        "dead letters": (reporting(paused="dead_letters"), "error"),
        "waiting events, which explains its backlog": (producer(age=300, consumer={"paused": "waiting"}), "error"),
        "stopped since": (producer(workers=0, consumer={"paused": "waiting"}), None),
    },
    "schedule-overdue": {
        "60 s": (scheduled("overdue", 60), None),
        "61 s": (scheduled("overdue", 61), "warning"),
        "an hour": (scheduled("overdue", 3600), "warning"),
        "more than an hour": (scheduled("overdue", 3601), "error"),
        "due with a worker": (scheduled("due", 61), None),
        "due without a worker": (scheduled("due", 61, workers=0), "error"),
        "paused": (scheduled("overdue", 3601, paused_at=PAUSED_AT), None, {"operator-pause": "warning"}),
    },
    "operator-pause": {
        "explains its backlog": (producer(age=300, consumer={"paused_at": PAUSED_AT}), "warning"),
        "resumed according to its tables": (producer(ledger=tables(), consumer={"paused_at": PAUSED_AT}), None),
        "leftover row": (
            producer(ledger=tables(paused_at=PAUSED_AT), reports=ReportFacts({NAME: report()}, leftovers=[NAME])),
            None,
        ),
    },
    "stream-paused": {
        "topic": (producer(outbox=FULL), "error"),
        "queue": (queue(outbox=FULL_QUEUE), "error"),
        "resumed": (producer(outbox={"pauses": {}}), None),
    },
    "consumer-failing": {
        "9 events": (reporting(failures=failures("retrying", 9)), None, {"consumer-retrying": "warning"}),
        "10 events": (reporting(failures=failures("retrying", 10)), "error"),
        "10 jobs": (queue(consumer={"failures": failures("retrying", 10, stream=QUEUE)}), "error"),
        "10 events of a subscriber": (subscriber(ledger=tables(failures=failures("retrying", 10))), "error"),
        "60 s": (reporting(failures=failures("retrying", 1, 60)), None, {"consumer-retrying": "warning"}),
        "61 s": (reporting(failures=failures("retrying", 1, 61)), "error"),
        "61 s in a pause": (
            reporting(failures=failures("retrying", 1, 61), paused_at=PAUSED_AT),
            None,
            {"consumer-retrying": "warning", "operator-pause": "warning"},
        ),
        "another team's, in our topic": (beside(report("search", failures=failing(TOPIC))), "error"),
        "another team's, in a third topic": (
            beside(report("search", [TOPIC, "products"], failures=failing("products"))),
            None,
        ),
        "another team's, after a flush": (
            beside(report("search", ["products"], failures=failing("products"), paused_at=PAUSED_AT)),
            None,
        ),
    },
    "dead-letters": {
        "one, a day old": (reporting(failures=failures("dead", 1, DAY)), "error"),
        "10 recent": (reporting(failures=failures("dead", 50, recent=10)), "error"),
        "requeued": (reporting(failures=failures("requeued", 50, 600)), None),
        "discarded according to its tables": (producer(ledger=tables(), consumer={"failures": failures("dead")}), None),
    },
    "version-reused": {
        "a lower version": (reporting(reused_versions=[ReuseSummary(TOPIC, 1, ["tea"], is_outdated=True)]), "error"),
        "the same version": (reporting(reused_versions=[ReuseSummary(TOPIC, 1, ["tea"])]), "warning"),
        "in a third topic": (
            reporting(topics=[TOPIC, "products"], reused_versions=[ReuseSummary("products", 1, ["tea"])]),
            None,
        ),
    },
    "schedule-ahead": {
        "ahead": (scheduled("scheduled", is_ahead=True), "error"),
        "paused": (scheduled("scheduled", is_ahead=True, paused_at=PAUSED_AT), None, {"operator-pause": "warning"}),
    },
    "schedule-blocked": {
        "scheduled": (scheduled("scheduled"), None),
        "an hour": (scheduled("blocked", run=("running", 3600)), "warning"),
        "over an hour": (scheduled("blocked", run=("running", 3601)), "error"),
        "retrying": (scheduled("blocked", run=("retrying", 3601)), "error"),
        "postponed": (scheduled("blocked", run=("postponed", 3601)), "error"),
        "parked": (scheduled("blocked", run=("parked", 3601)), "error"),
        "about to start": (scheduled("blocked", run=("waiting", 3601)), "warning"),
        "a requeued run waits briefly": (scheduled("scheduled", run=("running", 60)), None),
        "a requeued run waits": (scheduled("scheduled", run=("running", 3601)), "error"),
        "also overdue": (scheduled("blocked", 61, run=("waiting", 61)), None, {"schedule-overdue": "warning"}),
        "stuck and overdue": (
            scheduled("blocked", 61, run=("retrying", 3601)),
            "error",
            {"schedule-overdue": "warning"},
        ),
    },
    "consumer-retrying": {
        "one event": (reporting(failures=failures("retrying")), "warning"),
        "postponed by its handler": (reporting(failures=failures("postponed", 50, 600)), None),
    },
    "group-missing": {
        "not in Redis": (without_group(producer(), is_declared=True), "warning"),
        "unusable stream": (producer(marker=DENIED), None, {"stream-unusable": "error"}),
    },
    "jobs-orphaned": {
        "claimed": (queue(running=1), None),
        "orphaned": (queue(running=1, orphaned=1), "warning"),
    },
    "group-behind": {
        "60 s": (producer(age=60), None),
        "61 s": (producer(age=61), "warning"),
        "subscriber": (subscriber(age=61), "warning"),
        "busy with retries": (
            producer(age=300, idle=300, consumer={"failures": failing(TOPIC)}),
            "warning",
            {"consumer-failing": "error"},
        ),
        "ready jobs behind a running one": (
            queue(ready=2, running=1, oldest=61, workers=None, idle=300, reports=reports()),
            "warning",
        ),
        "backfilling": (producer(age=300, consumer={"gaps": gaps("backfilling")}), None, {"consumer-gap": "warning"}),
    },
    "events-parked": {
        "60 s": (reporting(failures=failures("parked", 50, 60, "no_handler")), None),
        "61 s": (reporting(failures=failures("parked", 1, 61, "no_handler")), "warning"),
        "deployment of 10 minutes": (reporting(failures=failures("parked", 1, 600, "no_handler")), "warning"),
        "no handler is deployed": (reporting(failures=failures("parked", 1, 601, "no_handler")), "error"),
        "no handler accepts the payload": (reporting(failures=failures("parked", 1, 601, "payload")), "error"),
        "no handler in a pause": (
            reporting(failures=failures("parked", 1, 601, "no_handler"), paused_at=PAUSED_AT),
            "warning",
            {"operator-pause": "warning"},
        ),
        "earlier version": (reporting(failures=failures("parked", 1, 601, "gap")), "warning"),
        "hot key": (reporting(failures=failures("parked", 1, 601, "key_blocked")), "warning"),
    },
    "name-shared": {
        "two databases": (namesakes("second", "clicks"), "warning"),
        "one database": (namesakes("first", "clicks"), None),
        "a common topic": (namesakes("second", TOPIC), None),
    },
    "topic-unknown": {
        "never had an event": (emptied(subscriber(ledger=tables())), "warning"),
        "recorded but not sealed": (
            producer(
                ledger=tables("clicks"),
                consumer={"topics": [TOPIC, "clicks"]},
                outbox={"unsealed": {"clicks": (1, 1.0)}},
            ),
            None,
        ),
        "queue of a periodic job": (replace(scheduled("scheduled"), outbox=OutboxFacts(), redis=RedisFacts()), None),
        "another team's consumer awaits its producer": (beside(report("search", ["products"])), None),
        "another team's consumer misspells our topic": (beside(report("search", ["ordres"])), "warning"),
    },
    "topic-unread": {
        "no consumer": (without_group(producer(), is_declared=False), "warning"),
        "only a group": (producer(reports=reports()), None),
        "a queue": (queue(is_owned=False), None),
    },
    "outbox-absent": {
        "reported 60 s ago": (reporting(absent_outboxes=ABSENT_EU, reported_seconds=60), "warning"),
        "reported 61 s ago": (reporting(absent_outboxes=ABSENT_EU, reported_seconds=61), None),
        "another team's consumer misses a third outbox": (
            beside(
                report("search", [TOPIC, "products"], absent_outboxes=[AbsentOutbox("products", "eu")]),
                published={"products": True},
            ),
            None,
        ),
    },
    "oldest-transaction": {
        "an hour": (in_transaction(producer(), 3600), None),
        "more than an hour": (in_transaction(producer(), 3601), "warning"),
        "no outbox": (in_transaction(subscriber(), 3601), None),
    },
    "cleanup-delayed": {
        "unacknowledged within retention": (producer(age=30, retention_seconds=30), None),
        "unacknowledged beyond retention": (producer(age=31, retention_seconds=30), "warning"),
        "foreign stream": (with_outbox(subscriber(age=31, retention_seconds=30)), None),
        "jobs without a consumer": (
            without_group(queue(is_owned=False, retention_seconds=30), is_declared=False, age=31),
            "warning",
        ),
        "unpublished within retention": (unread_and_lost(5), None),
        "unpublished beyond retention": (unread_and_lost(6), "warning"),
        "unpublished, but expires unread": (unread_and_lost(6, outbox=FULL), None, {"stream-paused": "error"}),
        "backfill for 60 s": (producer(outbox={"backfill_seconds": {(TOPIC, NAME): 60}}), None),
        "backfill for 61 s": (producer(outbox={"backfill_seconds": {(TOPIC, NAME): 61}}), "warning"),
        "a topic waits for start, which no backfill ends": (
            producer(outbox={"backfill_seconds": {(TOPIC, NAME): 61}}, consumer={"gaps": gaps("needs_start")}),
            None,
            {"consumer-gap": "error"},
        ),
    },
}


def judge(site, **thresholds):
    """Return the problems of facts, or of an overview of them."""
    return problems(site if isinstance(site, Overview) else overview(site), Thresholds(**thresholds))


@pytest.mark.parametrize("code", CASES)
def test_problems(code):
    for name, (site, level, *others) in CASES[code].items():
        expected = dict(*others) | ({code: level} if level else {})
        assert {each.code: each.level for each in judge(site)} == expected, name


def test_every_code_has_a_case_for_each_rank_and_a_quiet_one():
    ranks = [rank.partition(":") for rank in BY_HARM if not rank.startswith("doctor")]
    assert CASES.keys() == {code for code, _, _ in ranks}
    for code, _, level in ranks:
        levels = {case[1] for case in CASES[code].values()}
        assert None in levels, code
        assert levels >= {"error", level} if level else len(levels) > 1, code


def test_thresholds_can_be_changed():
    facts = producer(age=5, consumer={"failures": failures("retrying")})
    assert [each.code for each in judge(facts, max_age_seconds=4, max_failing=1)] == [
        "consumer-failing",
        "group-behind",
    ]


def test_max_age_can_allow_a_call_more_than_an_hour():
    [problem] = judge(behind_a_call(DAY, 7200), max_age_seconds=7200)
    assert problem.code == "group-behind"


def test_causes_come_first_and_a_warning_can_rank_below_its_error():
    facts = producer(outbox=unsealed(11, **FULL), consumer={"failures": failures("dead"), "gaps": gaps("expired")})
    assert [each.code for each in judge(facts)] == ["consumer-gap", "stream-paused", "dead-letters", "backlog-old"]


#: The facts, and words of their first problem or its remedy.
WORDING = {
    "overdue without a relay": (producer(outbox=delayed(61, relays=0)), "no relay is connected: 2 delayed events"),
    "overdue with a relay": (producer(outbox=delayed(61)), "delayed_events_refused"),
    "overdue behind a pooler": (producer(outbox=delayed(61, relays=None)), "Check that a relay is running"),
    "running with failures": (reporting(failures=failing(TOPIC)), "is failing with TimeoutError: 50 events"),
    "stopped with failures": (producer(workers=0, consumer={"failures": failing(TOPIC)}), "was failing with"),
    "failures in an old report": (reporting(failures=failing(TOPIC), **SILENT), "last reported 61 s ago"),
    "another database's failures": (reporting(failures=failing(TOPIC)), "commands need its own database"),
    "left topic": (producer(age=61, idle=61, consumer=LEFT, published=CLICKS), "no longer reads topic orders"),
    "foreign backlog": (subscriber(age=11, workers=0), "with the producer's database"),
    "misspelt by the producer": (misspelt_by_the_producer(), "Did you mean orders?"),
    "hanging call": (behind_a_call(DAY, DAY), "restart the worker web-7"),
    "full, stopped": (producer(age=1, workers=0, outbox=FULL), "consumer store is not running"),
    "full, behind": (producer(age=1, outbox=FULL), "consumer store is behind"),
    "full, left": (producer(age=1, consumer=LEFT, published=CLICKS, outbox=FULL), "no longer reads it"),
    "full, unread": (without_group(producer(outbox=FULL), is_declared=False), "no consumer reads it"),
    "full queue, delayed": (queue(ready=1, delayed=2, outbox=FULL_QUEUE), "most of its jobs are delayed"),
    "full queue, stopped": (queue(ready=1, workers=0, outbox=FULL_QUEUE), "consumer store is not running"),
}


@pytest.mark.parametrize(("facts", "words"), WORDING.values(), ids=WORDING)
def test_problem_names_its_cause(facts, words):
    first, *_ = judge(facts)
    assert words in f"{first.what} {first.do}"


def test_remedies_say_when_their_commands_need_another_database():
    for code, cases in CASES.items():
        for name, (site, *_) in cases.items():
            found = site if isinstance(site, Overview) else overview(site)
            for consumer in found.status.consumers:
                for problem in consumer_problems(consumer):
                    remedy, note, _ = problem.do.partition("The `consumer` commands need its own database.")
                    assert bool(note) == ("`consumer " in remedy and not consumer.is_local), (code, name)


def test_failure_of_redis_is_not_repeated_for_each_stream():
    down = unavailable()
    [stream] = down.redis.streams
    reworded = replace(down.redis, error="another node is down")
    unread = unread_streams(replace(down.outbox, heads=[stream.head]), DENIED)
    denied = replace(down.redis, error=str(DENIED), streams=unread)
    for redis in (reworded, denied):
        assert [each.code for each in judge(replace(down, redis=redis))] == ["redis-unavailable"]


ONLY_THE_TOPIC = {f"outbox drop-group {NAME} --topic {TOPIC}"}
EXPIRED = {"age": 300, "retention_seconds": 100, "published": CLICKS}
#: The facts, and the forms of `outbox drop-group` that their remedies suggest.
DROPS = {
    "stopped": (producer(workers=0, **EXPIRED), {f"outbox drop-group {NAME}"}),
    "running": (producer(**EXPIRED), set()),
    "refused as a copy": (producer(workers=0, consumer={"refused_seconds": 1}, **EXPIRED), set()),
    "running in another topic": (producer(idle=300, consumer=LEFT, **EXPIRED), ONLY_THE_TOPIC),
    "stopped in another topic": (producer(workers=0, consumer=LEFT, **EXPIRED), ONLY_THE_TOPIC),
    "stopped without a report": (
        producer(workers=0, ledger=tables("clicks"), reports=reports(), **EXPIRED),
        ONLY_THE_TOPIC,
    ),
}


@pytest.mark.parametrize(("facts", "expected"), DROPS.values(), ids=DROPS)
def test_remedy_drops_no_group_that_is_in_use(facts, expected):
    remedies = [each.do for each in judge(facts)]
    assert len(remedies) > 1
    assert set(re.findall("`(outbox drop-group.*?)`", " ".join(remedies))) == expected


def test_only_its_own_team_is_told_to_correct_a_topic():
    [theirs] = judge(beside(report("search", ["ordres"])))
    [ours] = judge(producer(ledger=tables("ordres"), reports=reports(report(topics=[TOPIC, "ordres"]))))
    assert ["restart the consumer" in each.do for each in (theirs, ours)] == [False, True]


def test_relay_keeps_a_report_while_a_copy_cannot_find_extra_rows():
    for outboxes, is_repaired in ([], True), (["eu", "us"], False):
        readers = readers_by_topic([], [compared(7, outboxes=outboxes)])[TOPIC]
        assert readers.have_repaired(7) == is_repaired
