"""One event of the producer in `sites`, for the tables of traces and reported outcomes."""

import uuid
from datetime import UTC, datetime, timedelta

from outbox.diagnostics.facts import OutcomeFacts
from outbox.store import OutboxRow, SealedBatch
from outbox.transport.naming import Namespace
from outbox.transport.outcomes import CompleteBatches, ListedFailure, Outcomes
from tests.outbox.diagnostics.sites import NAME, NOW, TOPIC, report

ID = uuid.UUID(int=1)
OTHER_ID = uuid.UUID(int=2)
#: Redis's clock is an hour behind PostgreSQL's, which no verdict may depend on.
REDIS_NOW = NOW - 3600


def ago(seconds):
    return datetime.fromtimestamp(NOW, UTC) - timedelta(seconds=seconds)


def event(age=100, topic=TOPIC):
    return OutboxRow(ID, 1, "1", topic, "saved", "tea", 2, 10, None, ago(age))


def batch(seq=5, age=100):
    return SealedBatch(seq, 1, ago(age))


def outcomes(
    *, after=0, through=5, stream=TOPIC, label="ours", failed=None, listed=None, started=None, outbox=None, **fields
):
    """Return a current report of the consumer `NAME`, which has finished the event's batch.

    Args:
        failed: The state in which the report lists the event.
        listed: Seconds that its list of failures reaches back, if it is incomplete.
        started: Seconds since the consumer first started with ``start="latest"``.
        outbox: The name of the outbox that reads the report.
        fields: Other fields of the report.
    """
    failures = [ListedFailure(OTHER_ID, "dead", "ValueError")]
    if failed:
        failures.append(ListedFailure(ID, failed, "KeyError"))
    start_times = {} if started is None else {TOPIC: REDIS_NOW - started}
    reported = Outcomes({stream: CompleteBatches(after, through, label)}, failures, listed, start_times)
    return OutcomeFacts({NAME: (report(**fields), reported)}, Namespace(outbox), {"ours"}, REDIS_NOW, ago(0))
