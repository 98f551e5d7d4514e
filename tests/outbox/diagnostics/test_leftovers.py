"""The status of services that have a database each, and of the rows and groups that they leave behind."""

import logging
import re
import secrets
from contextlib import ExitStack, closing

import pytest
from sqlalchemy import make_url

from consumer import Consumer, Order, Reject
from consumer.cli import app as consumer_cli
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.monitoring import detailed_overview, failure_counts, status
from outbox.diagnostics.trace import trace
from outbox.postgres import schema
from outbox.transport import Router
from tests.outbox.operations.status import command
from tests.support import cached_cli, loop_clock
from tests.support.dashboard import client, log_in
from tests.support.relay_harness import TOPIC, drain
from tests.support.restores import TAKEOVER, check, refusal
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def billing(*topics):
    consumer = Consumer("billing", topics=topics or [TOPIC])

    @consumer.on("credited", order=Order.ANY)
    def apply(event, session):
        raise Reject("unknown currency")

    return consumer


def settings(harness, **options):
    servers = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    return ConsumerSettings(**servers | options, block_seconds=0.001, takeover_seconds=TAKEOVER)


def current(harness):
    return problems(detailed_overview(harness.settings(), redis_seconds=30))


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch):
    for module in ("read.ledger", "monitoring"):
        monkeypatch.setattr(f"outbox.diagnostics.{module}.REDIS_TIMEOUT_SECONDS", 30)


@pytest.fixture
def start(harness):
    with ExitStack() as stack:

        def start(consumer=None, **options):
            worker = stack.enter_context(closing(Worker(consumer or billing(), settings(harness, **options))))
            worker.run_once()
            return worker

        yield start


@pytest.fixture
def own_url(consumer_database_url):
    return consumer_database_url


def move(harness, start, **options):
    """Leave one dead letter and a pause in the outbox's database. Return a worker that has three elsewhere."""
    relay = harness.relay(check_seconds=0.01, trim_seconds=0.01)

    def has_dead_letters(worker, count):
        relay.run_once()
        loop_clock.advance(30)
        worker.run_once()
        return consumer_states(status(harness.settings()))[0].dead == count

    mistake = start()
    harness.write(1)
    eventually(lambda: has_dead_letters(mistake, 1))
    mistake.close()
    assert status(harness.settings()).consumers[0].is_local
    harness.db.execute("INSERT INTO public.consumer_pauses (consumer) VALUES ('billing')")
    worker = start(**options)
    harness.write(2)
    eventually(lambda: has_dead_letters(worker, 3))
    return worker


def test_leftover_rows_do_not_override_the_report(harness, start, own_url):
    worker = move(harness, start, database_url=own_url)
    text = command(harness, "status").stdout
    assert ("3 dead letters" in text, "paused" in text, "last reported" in text) == (True, False, False)
    worker.close()
    overview = detailed_overview(harness.settings())
    assert sum(each.dead for each in overview.status.streams[0].groups + overview.status.side_streams) == 3
    [dead] = [each for each in problems(overview) if each.code == "dead-letters"]
    for text in (dead.what, consumer_states(overview.status)[0].detail, command(harness, "top", COLUMNS="200").stdout):
        assert re.search("3 dead letters.*last reported .* ago", text)
    for metrics in (overview.failures, failure_counts(settings(harness), "public")):
        assert (metrics.readers, metrics.dead) == ([], {})
    assert sum(failure_counts(settings(harness, database_url=own_url), "public").dead.values()) == 3
    for url in (harness.database_url, own_url):
        servers = {"DATABASE_URL": url, "REDIS_URL": harness.redis_url, "OUTBOX_KEY_PREFIX": harness.prefix}
        text = cached_cli.invoke(consumer_cli, ["status", "billing"], env=servers).stdout
        assert ("out of date" in text) == (url != own_url)


def test_trace_and_dashboard_ignore_leftover_rows(harness, start, own_url):
    move(harness, start, database_url=own_url).close()
    [(event_id,)] = harness.db.execute("SELECT event_id FROM public.dead_letters")
    traced = trace(harness.settings(), event_id)
    assert (traced.dead, traced.ledger, traced.unreadable) == ([], [], ["billing"])
    servers = harness.database_url, harness.redis_url
    alone = log_in(client(*servers, key_prefix=harness.prefix))
    assert "/dead/billing/" not in alone.get("/dead/").text
    assert "is in none of the" in alone.get("/dead/billing/").text
    both = log_in(client(*servers, key_prefix=harness.prefix, dashboard_consumer_databases=own_url))
    assert both.get("/dead/billing/3").status_code == 200
    assert "Pause billing" in both.get("/consumers/").text


def test_schemas_are_distinguished_through_a_pooler_by_a_read_only_role(harness, start, own_bouncer):
    harness.db.execute("CREATE SCHEMA billing")
    schema.upgrade(harness.database_url, "consumer", schema="billing")
    pooled = own_bouncer(harness.database_url).through(harness.database_url)
    start().close()
    start(database_url=pooled, schema_name="billing").close()
    role = f"monitor_{secrets.token_hex(4)}"
    harness.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'not-a-secret' IN ROLE pg_read_all_data")
    read_only = make_url(harness.database_url).set(username=role, password="not-a-secret")
    try:
        for url in (pooled, read_only.render_as_string(hide_password=False)):
            assert status(harness.settings(database_url=url), "billing").consumers[0].is_local
            assert not status(harness.settings(database_url=url), "public").consumers[0].is_local
    finally:
        harness.db.execute(f"DROP ROLE {role}")


def test_rows_are_current_again_when_the_consumer_returns(harness, start, own_url):
    start().close()
    start(database_url=own_url).close()
    assert not status(harness.settings()).consumers[0].is_local
    start()
    assert status(harness.settings()).consumers[0].is_local
    start(billing("clicks"), database_url=own_url)
    assert status(harness.settings()).consumers[0].is_local, "a namesake on other topics does not replace it"


def test_services_with_one_name_are_told_to_rename(harness, start, own_url):
    first = start()
    second_settings = settings(harness, database_url=own_url)
    with closing(Worker(billing(), second_settings)) as second:
        refusal(second)
        check(first)
        assert "rename" in str(refusal(second))
    for findings in (current(harness), examine(billing(), second_settings)):
        assert ["rename" in each.do for each in findings if each.code == "database-copy"] == [True]
    assert status(harness.settings()).consumers[0].is_local


def test_unpublished_topic_names_the_relay_of_its_producer(harness, start, caplog):
    caplog.set_level(logging.INFO, "consumer.worker")
    advice = "needs a relay on its own database"
    consumer = billing(TOPIC, "clicks")
    assert any(advice in each.do for each in examine(consumer, settings(harness)))
    harness.write(1)
    drain(harness.relay())
    worker = start(consumer)
    assert advice not in caplog.text, "a relay may be starting"
    check(worker)
    check(worker)
    logged = [(each.topic, each.levelname) for each in caplog.records if advice in each.getMessage()]
    assert logged == [("clicks", "INFO")]
    for findings in (current(harness), examine(consumer, settings(harness))):
        assert [list(each.topics) for each in findings if advice in each.do] == [["clicks"]]


def test_leftover_group_is_dropped_only_from_its_topic(harness, start):
    start(billing(TOPIC, "clicks")).close()
    worker = start()
    harness.write(1, topic="clicks")
    relay = harness.relay(trim_seconds=0.001)
    drain(relay)

    def is_registered():
        relay.run_once()
        return status(harness.settings()).streams[0].groups[0].still_seconds is not None

    eventually(is_registered)
    harness.db.execute(
        "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at - interval '60 days'"
    )
    worker.close()
    findings = current(harness)
    harness.redis.xgroup_destroy(f"{harness.prefix}{{clicks}}", "billing")
    findings = [each for each in findings + current(harness) if "clicks" in each.topics]
    assert {each.code for each in findings} == {"consumer-absent", "cleanup-delayed", "group-missing"}
    for each in findings:
        assert re.findall("`(outbox drop-group.*?)`", each.do) == ["outbox drop-group billing --topic clicks"]


@pytest.mark.parametrize("has_own_database", [True, False])
def test_services_that_share_a_name_but_no_topic_are_told_to_rename_one(harness, start, own_url, has_own_database):
    url = own_url if has_own_database else harness.database_url
    for worker in (start(), start(billing("clicks"), database_url=url)):
        worker._parts.listing.start()  # as `run` does
    with closing(Router.from_url(harness.redis_url, prefix=harness.prefix)) as transport:
        eventually(lambda: len(transport.workers.read()) == 2)
    remedies = [each.do for each in current(harness) if each.code == "name-shared"]
    assert ["Rename" in each for each in remedies] == [True] * has_own_database
