"""A batch's versions advance in one statement, with the same result as an examination of each."""

import random
import uuid
from unittest import mock

import psycopg
import pytest

from consumer.ledger.origins import Origin
from consumer.ledger.versions import Entity, StoredVersion, Versions
from consumer.processing.ordering.version_rules import VersionRules
from consumer.processing.processor import Processor
from outbox.transport import Delivery
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application
from tests.consumer.processing.versions.catalog import PER_TYPE, SHARED, change
from tests.support.bank import delivery
from tests.support.wallet import TOPIC, entry

#: The columns that describe an event count only if the row has a version.
VERSIONS = """
    SELECT type, key, version, reused_at::text,
        CASE WHEN event_version = version THEN (event_id, recorded_at, stream_id, state_digest)::text END
    FROM entity_versions WHERE version IS NOT NULL OR reused_at IS NOT NULL
"""


def random_fetches(seed):
    """Return options and deliveries. Most versions rise; some repeat, fall, or contradict the producers' clocks."""
    generator = random.Random(seed)
    fetches = []
    for number in range(12):
        fetch = []
        for place in range(10):
            milliseconds = 1_800_000_000_000 + 1000 * number + generator.choice([0, 0, 1, 2, -20_000])
            event_id = uuid.UUID(f"{milliseconds:012x}7000800000000000{number:02x}{place:02x}")
            type = generator.choice(["updated", "updated", "updated", "deleted"])
            version = 3 * number + generator.randint(-2, 5)
            fields = entry(
                type, {"n": generator.randint(1, 3)}, id=event_id, subject=generator.choice("abcdefgh"), version=version
            )
            fetch.append(Delivery(TOPIC, f"{number}-{place}", fields))
        fetches.append((generator.choice([SHARED, SHARED, PER_TYPE]), fetch))
    return fetches


def history(catalog, fetches):
    """Return the outcomes and the stored versions after each fetch."""
    catalog.sql("TRUNCATE processed_messages, entity_versions, dead_letters")
    steps = []
    for options, fetch in fetches:
        catalog.deploy(options, batch=True)
        steps.append((catalog.processor.process(fetch), set(catalog.database.all(VERSIONS))))
    return steps


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_result_equals_that_of_examining_every_event(catalog, seed):
    fetches = random_fetches(seed)
    with mock.patch.object(VersionRules, "_admit_batch", VersionRules._examine):
        examined = history(catalog, fetches)
    for (outcomes, rows), expected in zip(history(catalog, fetches), examined, strict=True):
        assert (outcomes, rows) == expected, rows ^ expected[1]
    assert catalog.database.dead


@pytest.mark.parametrize("options", [SHARED, PER_TYPE], ids=["shared", "per_type"])
def test_batch_in_order_needs_no_examination(catalog, options):
    catalog.deploy(options, batch=True)
    with mock.patch.object(Versions, "lock", side_effect=AssertionError):
        for version in (2, 4):
            fetch = [change(version - age, key=key, clock_error=version) for age in (1, 0) for key in "ab"]
            assert catalog.processor.process(fetch) == ["stale", "stale", "applied", "applied"]


@pytest.mark.parametrize("version", [1, 9], ids=["stale", "newer"])
def test_statement_locks_the_shared_row_even_if_it_does_not_advance_it(catalog, version):
    """A later examination would take that lock out of order."""
    catalog.deploy(SHARED)
    catalog.deliver(change(2))
    versions = Versions("ledger")
    shared = Entity(TOPIC, "*", "lamp")
    offered = {shared: StoredVersion(version, Origin.of(change(version, clock_error=1).event(), "1-0"), state_digest=0)}
    with psycopg.connect(catalog.database.url) as batch:
        doubtful = versions.advance_in_order(batch, offered, "updated", ["updated", "deleted"], 1)
        assert doubtful == ({shared} if version == 1 else set())
        with pytest.raises(psycopg.errors.LockNotAvailable):
            versions.lock(catalog.database.connection, [shared], 0.001)


@pytest.mark.long
@pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS])
def test_batch_advances_on_the_applications_driver(bank, driver):
    app = Application(bank, driver)
    consumer = app.consumer()
    awkward = 'it\'s "100%", \\ {NULL} $1'
    consumer.on_batch(awkward, **SHARED)(app.adapted(lambda events: app.add_note(events[0].payload)))
    processor = Processor(consumer, bank.engine())
    bank.callback(processor.close)
    for note, (versions, outcomes) in enumerate(
        [((5, 5), ["applied", "applied"]), ((4, 6), ["dead", "applied"]), ((3, 3), ["dead", "dead"])]
    ):
        keys = zip((awkward, "NULL"), versions, strict=True)
        assert processor.process([delivery(awkward, note, key, version) for key, version in keys]) == outcomes


def test_reuse_is_found_if_a_worker_without_the_option_wins_a_race(catalog):
    """The batch has advanced the shared row, and then found its own type's row at the same version."""
    catalog.deploy(PER_TYPE)
    catalog.deliver(change(6))
    reuse = change(6)
    shared_row = """
        INSERT INTO entity_versions (consumer, topic, type, key, version, event_version, event_id, recorded_at)
        VALUES ('ledger', %s, '*', 'lamp', 6, 6, %s, now())
    """
    catalog.sql(shared_row, [TOPIC, reuse.event().id])
    catalog.deploy(SHARED, batch=True)
    assert catalog.processor.process([reuse, change(1, key="desk")]) == ["dead", "applied"]


def test_reuse_that_was_rolled_back_with_its_batch_is_not_logged(catalog, caplog):
    catalog.deploy(SHARED, batch=True)
    failing = change(5, clock_error=-20)
    catalog.failing = {failing.event().id}
    fetch = [change(1, key="desk"), failing, change(4), change(1, key="sofa")]
    assert catalog.processor.process(fetch) == ["applied", "retry", "applied", "applied"]
    assert "version_reused" not in caplog.text
    assert "reused version" not in caplog.text
