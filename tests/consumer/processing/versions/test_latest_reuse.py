"""`Order.LATEST` keeps a change with a reused version as a dead letter, and an operator can force it through."""

import itertools
import json
import random
import re
import uuid

import pytest

from consumer import Consumer, Order
from consumer.testing import Rehearsal
from outbox import Event
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.read.ledger import stored_consumers
from outbox.envelope import uuid7
from tests.consumer.processing.versions.catalog import NEXT, PER_TYPE, SHARED, change, republished
from tests.support.wallet import TOPIC

STATE = {"price": 5, "name": "lamp"}
both_scopes = pytest.mark.parametrize("options", [SHARED, PER_TYPE], ids=["shared", "per_type"])
both_forms = pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])


def force(catalog):
    catalog.requeue(restart_sequence=True)
    return catalog.run_due()


@pytest.mark.core
@both_forms
def test_deletion_with_the_version_of_the_last_save_is_applied_only_by_force(catalog, batch):
    catalog.deploy(SHARED, batch=batch)
    saved = change(1, payload=STATE)
    deleted = change(1, "deleted", payload=STATE)
    assert catalog.processor.process([saved, deleted]) == ["applied", "dead"]
    for options in ({}, {"past_gap": True}):
        catalog.requeue(**options)
        assert catalog.run_due() == ["dead"]
    assert force(catalog) == ["applied"]
    assert catalog.deliver(deleted, change(1, payload=STATE)) == ["duplicate", "dead"]
    assert catalog.reported_keys == []


@pytest.mark.long
@both_scopes
def test_key_continues_from_the_forced_version(catalog, options):
    catalog.deploy(options)
    catalog.deliver(change(8), change(9, "deleted"), change(2), change(3))
    assert catalog.database.dead == ["version_reused"] * 2
    force(catalog)
    catalog.deliver(change(4), change(10, "deleted"))
    assert catalog.applied == [8, 9, 2, 3, 4, 10]
    assert (catalog.database.dead, catalog.reported_keys) == ([], [])


@pytest.mark.long
def test_force_spares_the_version_of_an_independent_type(catalog):
    catalog.deploy(SHARED)
    catalog.consumer.on("rated", **PER_TYPE)(catalog.handle)
    late = change(6, "rated")
    catalog.deliver(change(7, "rated"), change(5), change(1))
    force(catalog)
    assert catalog.deliver(late) == ["stale"]


@pytest.mark.long
def test_force_leaves_the_keys_sequence_alone(catalog):
    catalog.deploy(PER_TYPE, types=["updated"])
    catalog.consumer.on("step", **NEXT)(catalog.handle)
    catalog.deliver(change(1, "step"), change(2, "step"), change(5), change(1))
    assert force(catalog) == ["applied"]
    assert catalog.deliver(change(3, "step")) == ["applied"]


@pytest.mark.long
@pytest.mark.parametrize("later", [{"version": 6}, {"version": 5, "payload": STATE}], ids=["higher", "same_state"])
def test_force_does_not_overwrite_a_later_event(catalog, later):
    catalog.deploy(SHARED)
    first = uuid7().int
    ids = [uuid.UUID(int=first + offset) for offset in range(3)]  # in one millisecond
    catalog.deliver(change(5, payload=STATE, id=ids[0]), change(5, "deleted", id=ids[1]), change(**later, id=ids[2]))
    assert force(catalog) == ["stale"]


@pytest.mark.long
def test_force_waits_for_an_earlier_event_and_survives_a_failure(catalog):
    catalog.deploy(SHARED)
    catalog.deliver(change(4))
    catalog.fail_once(change(5))
    recreated = change(1)
    catalog.deliver(recreated)
    assert catalog.requeue(restart_sequence=True).kept == {"blocked": 1}
    catalog.run_due()
    catalog.requeue(restart_sequence=True)
    catalog.failing = {recreated.event().id}
    assert catalog.processor.process(catalog.processor.gateway.lease(60, 1)[0]) == ["retry"]
    catalog.failing = set()
    catalog.database.let_go()
    catalog.run_due()
    assert catalog.applied == [4, 5, 1]


@pytest.mark.long
@both_scopes
@both_forms
def test_forcing_leaves_each_key_with_its_last_recorded_state(catalog, options, batch):
    generator = random.Random(135)
    states = {}
    catalog.handle_batch = lambda events: states.update({event.key: event.payload for event in events})
    catalog.deploy(options, batch=batch)
    expected = {}
    for _ in range(20):
        fetch = []
        for key in generator.choices("abcdefghijklmnop", k=5):
            expected[key] = {"price": generator.randint(1, 3)}
            fetch.append(change(generator.randint(1, 4), key=key, payload=expected[key]))
        for each in fetch:
            catalog.deliver(each)
    assert states != expected
    catalog.requeue(restart_sequence=True)
    while leased := catalog.processor.gateway.lease(60, 7)[0]:
        catalog.processor.process(leased)
    assert states == expected
    assert catalog.database.dead == []


@both_scopes
@both_forms
def test_same_state_sent_again_is_skipped(catalog, options, batch):
    catalog.deploy(options, batch=batch)
    catalog.processor.process([change(2, payload=STATE), change(1, key="desk")])
    reformatted = json.dumps(STATE, sort_keys=True, indent=1)
    again = [change(2, payload=STATE), change(2, data=reformatted)]
    assert catalog.processor.process(again) == ["stale", "stale"]
    assert catalog.deliver(change(2, payload=STATE)) == ["stale"]
    catalog.sql("DELETE FROM processed_messages")
    assert catalog.deliver(*map(republished, again)) == ["stale", "stale"]
    assert catalog.reported_keys == []


def test_form_of_a_number_and_marks_of_unset_fields_are_no_change(catalog):
    catalog.deploy(SHARED)
    forms = ["[100, 1.5, {}]", "[100.0, 1.50, {}]", "[1e2, 15e-1, {}]"]
    history = [change(1, data=form.format('{"note":null}')) for form in forms]
    history.append(change(1, data='[100,1.5,{"note":\tnull}]\t'))
    assert catalog.deliver(*history) == ["applied", "stale", "stale", "stale"]


@pytest.mark.parametrize("pair", [("1.00000000000000001", "1.0"), ("1.5", '"1.5"'), (b"\xff\x00", b"\xff\x01")])
def test_slightest_difference_is_a_change(catalog, pair):
    catalog.deploy(SHARED)
    first, second = pair
    content_type = "application/octet-stream" if isinstance(first, bytes) else None
    history = [change(1, data=data, datacontenttype=content_type) for data in (first, first, second)]
    assert catalog.deliver(*history) == ["applied", "stale", "dead"]


@both_scopes
@both_forms
def test_state_that_0_8_0_applied_is_reported_when_sent_again(catalog, options, batch):
    catalog.deploy(options, batch=batch)
    catalog.deliver(change(2, payload=STATE))
    catalog.sql("UPDATE entity_versions SET state_digest = NULL")
    assert catalog.processor.process([change(2, payload=STATE), change(1, key="desk")]) == ["stale", "applied"]
    assert catalog.reported_keys == ["lamp"]
    catalog.sql("UPDATE entity_versions SET reused_at = NULL")
    assert catalog.deliver(change(2, payload=STATE), change(2)) == ["stale", "dead"]
    assert catalog.reported_keys == []


@both_forms
def test_other_type_or_lower_version_is_a_change_even_without_a_digest(catalog, batch):
    catalog.deploy(SHARED, batch=batch)
    catalog.deliver(change(2, payload=STATE))
    catalog.sql("UPDATE entity_versions SET state_digest = NULL")
    deletions = [change(2, "deleted", payload=STATE), change(1, "deleted", key="desk")]
    assert catalog.processor.process(deletions) == ["dead", "applied"]
    assert catalog.deliver(change(2, "deleted", payload=STATE), change(1, payload=STATE)) == ["dead", "dead"]


@pytest.mark.parametrize(
    ("first", "second", "outcome"),
    [("acme", "globex", "dead"), ("acme", "acme", "stale"), ("acme", None, "stale"), (None, "acme", "stale")],
)
def test_equal_state_of_another_tenant_is_a_change(catalog, first, second, outcome):
    catalog.deploy(SHARED)
    contexts = [{"tenant": tenant, "outboxcontext": "tenant"} if tenant else {} for tenant in (first, second)]
    assert catalog.deliver(*(change(2, payload=STATE, **each) for each in contexts)) == ["applied", outcome]


def test_state_that_0_7_0_applied_is_reported_when_sent_again(catalog):
    catalog.deploy(PER_TYPE)
    catalog.deliver(change(2, payload=STATE))
    catalog.sql("UPDATE entity_versions SET state_digest = NULL, event_version = NULL")
    assert catalog.deliver(change(2, payload=STATE, clock_error=10)) == ["stale"]
    assert catalog.reported_keys == ["lamp"]


def test_digest_that_an_older_worker_left_behind_matches_nothing(catalog):
    catalog.deploy(PER_TYPE)
    catalog.deliver(change(1, payload=STATE))
    catalog.sql("UPDATE entity_versions SET version = 2, event_version = 2, event_id = %s", [change(2).event().id])
    assert catalog.deliver(change(2, payload=STATE)) == ["dead"]


@pytest.mark.long
def test_retry_from_a_producer_with_a_fast_clock_is_late(catalog):
    catalog.deploy(SHARED)
    for key, order in zip("ab", itertools.permutations((0, 1)), strict=True):
        history = [change(1, key=key, clock_error=2), change(2, key=key)]
        for position in order:
            catalog.fail_once(history[position])
        catalog.run_due()
    assert catalog.database.dead == []


def test_switch_to_a_recorded_table_leaves_no_dead_letter(catalog):
    catalog.deploy(SHARED)
    assert catalog.deliver(change(7), change(1_798_736_400_000_000), change(8)) == ["applied", "applied", "stale"]
    assert catalog.reported_keys == ["lamp"]


def test_versions_in_nanoseconds_are_not_taken_for_a_recorded_table(catalog):
    catalog.deploy(SHARED)
    assert catalog.deliver(change(1_798_736_400_000_000_000), change(8)) == ["applied", "dead"]


def test_remedy_depends_on_the_state_in_the_producer(catalog):
    catalog.deploy(SHARED)
    catalog.deliver(change(5), change(4))  # as when a script has read the row without locking it
    [problem] = consumer_problems(stored_consumers(catalog.database.connection, "public")["ledger"])
    for remedy in (catalog.database.one("SELECT error FROM dead_letters"), problem.do):
        assert re.search(r"current state.*--restart-sequence.*[Oo]therwise discard", remedy)


def test_callback_runs_for_a_reuse_in_a_batch(catalog):
    catalog.deploy(SHARED, batch=True)
    reasons = []
    catalog.consumer.on_dead(lambda event, failure: reasons.append(failure.reason))
    assert catalog.processor.process([change(1), change(1), change(1, key="desk")]) == ["applied", "retry", "applied"]
    assert catalog.run_due() == ["dead"]
    assert reasons == ["version_reused"]


def test_rehearsal_finds_a_reuse_but_lets_a_test_create_the_older_event_last():
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("updated", order=Order.LATEST)(lambda event: None)
    newer, older, reuse = [
        Event(topic=TOPIC, type="updated", key="lamp", version=version, payload={"n": n})
        for n, version in enumerate((2, 1, 2))
    ]
    rehearsal = Rehearsal(consumer)
    assert rehearsal.deliver(newer, older, shuffled=False).outcomes == {"applied": 1, "stale": 1}
    with pytest.raises(AssertionError, match="version_reused"):
        rehearsal.deliver(reuse)
