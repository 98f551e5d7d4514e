"""A worker refuses a periodic function that may have been renamed, and starts after every other change."""

from __future__ import annotations

import pytest

from consumer import Consumer
from consumer.ledger.pauses import Pauses
from consumer.operations.doctor import examine
from outbox.errors import SettingsError
from tests.consumer.worker.fetching.test_schedules import PERIOD, column, miss, step, ticks
from tests.support.relay_harness import TOPIC

pytestmark = pytest.mark.long


def bill():
    pass


def bill_customers():
    pass


def remind():
    pass


def release(*functions, queue=TOPIC, every=PERIOD, **options):
    consumer = Consumer("ledger", queues=[queue])
    for function in functions:
        consumer.periodic(every=every, catch_up=True, **options)(function)
    return consumer


@pytest.fixture
def scene(scenes):
    """A site whose first release has scheduled `bill`."""
    scene = scenes(consumer=release(bill))
    step(scene.worker())
    return scene


def deploy(scene, consumer):
    """Start a worker, and return the schedules that are not marked as removed."""
    step(scene.worker(consumer=consumer))
    return column(scene.production, "SELECT type FROM consumer_schedules WHERE definition <> '' ORDER BY 1")


def refusal(scene, consumer):
    with pytest.raises(SettingsError) as raised:
        deploy(scene, consumer)
    return str(raised.value)


def age(scene):
    """Let two days pass without a worker."""
    scene.production.db.execute("UPDATE consumer_schedules SET checked_until = checked_until - interval '2 days'")
    scene.production.db.execute("UPDATE consumer_retention SET seen_at = seen_at - interval '2 days'")


def test_rename_is_refused_at_every_start_with_both_remedies(scene):
    for _ in range(2):
        message = refusal(scene, release(bill_customers))
        assert "type='bill'" in message
        assert "type='bill_customers'" in message
        age(scene)
    assert deploy(scene, release(bill)) == ["bill"]


def test_doctor_lists_the_refusal_in_advance(scene):
    def findings(consumer):
        settings = scene.worker()._settings
        return [(each.level, each.what) for each in examine(consumer, settings) if each.code == "schedule-renamed"]

    assert findings(release(bill_customers)) == [("error", refusal(scene, release(bill_customers)))]
    assert findings(release(bill_customers, type="bill")) == []


def test_old_name_continues_the_schedule(scene):
    ran = []
    miss(scene.production, 2)
    renamed = release(lambda job, session: ran.append(job.run_at), type="bill")
    assert deploy(scene, renamed) == ["bill"]
    assert ran == ticks(2)


def test_new_name_starts_a_schedule_and_need_not_be_stated_again(scene):
    miss(scene.production, 2)
    assert deploy(scene, release(bill_customers, type="bill_customers")) == ["bill_customers"]
    assert not column(scene.production, "SELECT event_id FROM processed_messages")
    assert deploy(scene, release(bill)) == ["bill"]
    assert deploy(scene, release(bill_customers)) == ["bill_customers"]


@pytest.mark.parametrize("type", ["bill", "bill_customers"])
def test_task_can_state_the_name(scene, type):
    def scheduled(**options):
        consumer = release()
        consumer.periodic(every=PERIOD)(consumer.task(**options)(bill_customers))
        return consumer

    assert refusal(scene, scheduled())
    assert deploy(scene, scheduled(type=type)) == [type]


@pytest.mark.parametrize("first", ["this release", "0.8.0"])
def test_rollback_starts_after_the_old_schedule_has_been_deleted(scene, first):
    if first == "0.8.0":
        scene.production.db.execute("UPDATE consumer_retention SET schedules = DEFAULT")
    age(scene)
    deploy(scene, release(bill_customers, type="bill_customers"))
    assert column(scene.production, "SELECT type FROM consumer_schedules") == ["bill_customers"]
    assert deploy(scene, release(bill)) == ["bill"]


def test_schedule_that_only_the_previous_release_has_run_is_protected(scene):
    scene.production.db.execute("UPDATE consumer_retention SET schedules = DEFAULT")
    assert refusal(scene, release(bill_customers))


def test_schedule_of_a_consumer_that_has_always_been_paused_is_protected(scenes):
    scene = scenes(consumer=release(bill))
    Pauses("ledger").begin(scene.production.db)
    assert deploy(scene, release(bill)) == []
    assert refusal(scene, release(bill_customers))


@pytest.mark.parametrize(
    ("consumer", "expected"),
    [
        pytest.param(release(bill, remind), ["bill", "remind"], id="second schedule with the same rule"),
        pytest.param(release(), [], id="removal"),
        pytest.param(release(remind, every=PERIOD * 2), ["remind"], id="replacement with another rule"),
    ],
)
def test_other_change_and_its_rollback_start(scene, consumer, expected):
    assert deploy(scene, consumer) == expected
    assert deploy(scene, release(bill)) == ["bill"]


def test_function_can_move_to_another_module(scene, monkeypatch):
    monkeypatch.setattr(bill, "__module__", "billing.periodic")
    assert deploy(scene, release(bill)) == ["bill"]


def test_schedule_that_an_earlier_release_removed_is_not_replaced(scene):
    deploy(scene, release())
    assert deploy(scene, release(remind)) == ["remind"]


def test_workers_of_another_queue_start_and_do_not_hide_a_rename(scene):
    assert deploy(scene, release(remind, queue="mail")) == ["remind"]
    assert "type='remind'" not in refusal(scene, release(bill_customers))


def test_workers_of_another_queue_keep_the_progress_of_a_schedule_that_is_behind(scene):
    miss(scene.production, 2)
    deploy(scene, release(queue="mail"))
    deploy(scene, release(bill))
    assert len(column(scene.production, "SELECT event_id FROM processed_messages")) >= 1


def test_queue_that_returns_after_days_can_have_another_schedule(scene):
    age(scene)
    deploy(scene, release(queue="mail"))
    assert deploy(scene, release(remind)) == ["remind"]
