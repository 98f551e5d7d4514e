"""A topic's consumers: their failures in all of its streams, and the types that they handle."""

import html
import json
import re
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from consumer import Consumer, Order, Reject, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.diagnostics.judge.consumers import reported_counts
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.models import RecordedTableStatus, Status, StreamStatus
from outbox.diagnostics.monitoring import failure_counts, status
from outbox.metrics.gauges import GaugeValues, _add_failures
from outbox.transport.reports import REPORTS_KEY, SUMMARY_ROWS, ConsumerStatus, FailureSummary, with_lower_bounds
from tests.consumer.dashboard.example import group
from tests.consumer.dashboard.test_overview import dashboard
from tests.outbox.diagnostics.sites import kept_copy
from tests.outbox.operations.status import command
from tests.support import loop_clock
from tests.support.dashboard import UNSAFE_TEXT, client, log_in
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


def text(markup):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", markup)).split())


def table(page, label):
    """Return the text of a table's cells, by the text of the row's header and by column."""
    body = page.split(f'aria-label="{label}"')[1].split("<tbody>")[1].split("</tbody>")[0]
    rows = {}
    for header, cells in re.findall(r'<th scope="row">(.*?)</th>(.*?)</tr>', body, re.DOTALL):
        columns = re.findall(r'data-label="(.*?)">(.*?)</td>', cells, re.DOTALL)
        rows[text(header)] = {name: text(cell) for name, cell in columns}
    return rows


def failures(page, topic):
    """Return the columns Waiting and Dead, by consumer."""
    rows = table(page, f"Consumers of {topic}")
    return {header.split()[0]: (cells["Waiting"], cells["Dead"]) for header, cells in rows.items()}


def orders(*consumers, groups=(), **fields):
    stream = StreamStatus("orders", 1, 1, 0, None, 0, 0, None, None, None, list(groups))
    return Status(1, 1, 1, None, fields.pop("redis_error", None), {}, [stream], [], consumers=list(consumers), **fields)


def reported(name, handled=(), ignored=(), **fields):
    report = ConsumerStatus(
        name, ["orders"], reported_seconds=1, workers=1, handled_types=list(handled), ignored_types=list(ignored)
    )
    return replace(report, **fields)


def types(status):
    rows = table(dashboard(status).get("/topics").text, "Event types of orders")
    return {type: tuple(cells.values()) for type, cells in rows.items()}


def topic_sections(*tables):
    page = dashboard(orders(recorded_tables=list(tables))).get("/topics").text
    return dict(re.findall(r'<section class="topic" id="(.*?)">(.*?)</section>', page, re.DOTALL))


@pytest.mark.parametrize("topic", ["orders", "without-events"])
def test_recorded_table_is_shown_under_its_topic(topic):
    sections = topic_sections(RecordedTableStatus("public.sales", topic, ["name", "price AS cents"]))
    assert re.findall("<code>(.*?)</code>", sections.pop(topic)) == ["public.sales", "name", "price AS cents"]
    assert "public.sales" not in "".join(sections.values())


def test_recorded_table_with_no_columns_is_shown_without_them():
    section = topic_sections(RecordedTableStatus("public.sales", "orders", []))["orders"]
    assert "public.sales" in section
    assert "Columns" not in section


def test_names_of_a_recorded_table_are_escaped():
    section = topic_sections(RecordedTableStatus(UNSAFE_TEXT, "orders", [UNSAFE_TEXT]))["orders"]
    assert section.count("&lt;script&gt;") == 2
    assert "\u202e" not in section


def test_each_column_lists_the_copies_that_use_it():
    recorded = [RecordedTableStatus("public.sales", "orders", ["name", "price AS cents", "note"])]
    store = reported("store", copies=[kept_copy(fields=["name", "cents"]), kept_copy("parcels", fields=["note"])])
    search = reported("search", copies=[kept_copy(table="names", fields=["name"])])
    page = dashboard(orders(store, search, recorded_tables=recorded)).get("/topics").text
    assert {column: cells["Copied to"] for column, cells in table(page, "Columns of orders").items()} == {
        "name": "store prices search names",
        "price AS cents": "store prices",
        "note": "no kept copy",
    }


def test_recorded_topic_without_events_names_its_subscribers():
    recorded = [RecordedTableStatus("public.sales", "sales", ["name"])]
    page = dashboard(orders(reported("store", topics=["sales"]), recorded_tables=recorded)).get("/topics").text
    assert "It is read by store." in page


@pytest.mark.parametrize(("path", "count"), [("/topics", 1), ("/consumers/store/", 3)])
def test_table_and_keys_of_a_copy_are_escaped(path, count):
    copy = kept_copy(table=UNSAFE_TEXT, fields=["name"], found={"rejected": 1, "rejected_key": UNSAFE_TEXT})
    recorded = [RecordedTableStatus("public.sales", "orders", ["name"])]
    page = dashboard(orders(reported("store", copies=[copy]), recorded_tables=recorded)).get(path).text
    assert page.count("&lt;script&gt;") == count
    assert "\u202e" not in page


def test_each_type_lists_its_consumers():
    store = reported("store", ["placed", "paid"], ["viewed"])
    mailer = reported("mailer", ["placed"], ["paid"])
    other = reported("other", ["shipped"], topics=["parcels"])
    assert types(orders(store, mailer, other)) == {
        "paid": ("store", "mailer"),
        "placed": ("mailer store", "-"),
        "viewed": ("no consumer", "store"),
        "any other type": ("no consumer", "-"),
    }


def test_wildcard_ignores_every_type_that_its_consumer_does_not_handle():
    assert types(orders(reported("mailer", ["paid"], ["*"]), reported("store", ["placed"]))) == {
        "paid": ("mailer", "-"),
        "placed": ("store", "mailer"),
        "any other type": ("no consumer", "mailer"),
    }


def test_catch_all_handles_every_type_that_its_consumer_does_not_name():
    assert types(orders(reported("audit", ["*", "paid"], ["viewed"]), reported("store", ["placed"]))) == {
        "paid": ("audit", "-"),
        "placed": ("store audit catch-all", "-"),
        "viewed": ("no consumer", "audit"),
        "any other type": ("audit catch-all", "-"),
    }


@pytest.mark.parametrize(
    ("doubt", "consumers", "fields"),
    [
        ("no report", [], {"groups": [group("billing", 0, None)]}),
        ("no report", [ConsumerStatus("billing", ["orders"], is_local=True)], {}),
        ("incomplete report", [reported("billing", handled_types=None, ignored_types=None)], {}),
        ("old report", [reported("billing", workers=0)], {}),
        ("old report", [reported("billing", reported_seconds=3600)], {}),
        ("shared name", [reported("billing", ignored=["viewed"], is_name_shared=True)], {}),
        ("shared name", [reported("billing", refused_seconds=1)], {}),
        ("unsubscribed", [reported("billing", ["sent"], topics=["mail"])], {"groups": [group("billing", 0, None)]}),
    ],
)
def test_consumer_without_a_current_list_may_handle_any_type(doubt, consumers, fields):
    assert types(orders(reported("store", ignored=["viewed"]), *consumers, **fields)) == {
        "viewed": ("?", "store", f"billing {doubt}"),
        "any other type": ("?", "-", f"billing {doubt}"),
    }


@pytest.mark.parametrize("has_outbox", [True, False])
def test_foreign_topic_may_have_consumers_that_are_not_listed(has_outbox):
    status = orders(reported("store", ignored=["viewed"]), has_outbox=has_outbox)
    status = replace(status, streams=[replace(status.streams[0], is_foreign=True)])
    assert types(status)["viewed"] == ("?", "store", "other services not listed")


def test_types_are_unknown_without_redis():
    status = orders(groups=[group("store", 0, None)], redis_error="timed out")
    assert types(status) == {"any other type": ("?", "-", "store Redis unavailable")}


def test_old_report_keeps_its_types_and_shows_its_age():
    status = orders(reported("store", ["placed"], workers=0, reported_seconds=7200))
    assert types(status)["placed"] == ("store old report", "-", "-")
    assert re.search("store last reported 2.* h ago and has no running worker", dashboard(status).get("/topics").text)


def test_consumer_of_two_topics_lists_the_types_of_both():
    status = orders(reported("store", ["placed", "priced"], topics=["orders", "products"]), reported("mailer"))
    assert list(types(status)) == ["placed", "priced", "any other type"]
    assert re.findall(r"\w+ also reads \w+", dashboard(status).get("/topics").text) == ["store also reads products"]


def test_types_are_escaped():
    page = dashboard(orders(reported(UNSAFE_TEXT, [UNSAFE_TEXT], topics=["orders", UNSAFE_TEXT]))).get("/topics").text
    assert ("<script>alert" in page, "\u202e" in page) == (False, False)


def test_failures_of_earlier_lanes_and_dropped_groups_count_once():
    counts = {"orders": 1, "orders:3": 10, "orders:@store": 100, "parcels:@store": 1000}
    store = reported("store", failures=[FailureSummary(stream, "dead", "Reject", n, 9) for stream, n in counts.items()])
    dropped = reported("mailer", failures=[FailureSummary("orders", "retrying", "OSError", 2, 9)])
    browser = dashboard(orders(dropped, store, groups=[group("store", 0, None, dead=1)]))
    assert failures(browser.get("/topics").text, "orders") == {"store": ("0", "111"), "mailer": ("2", "0")}
    cell = table(browser.get("/").text.replace("aria-labelledby", "aria-label"), "topics")["orders"]["Consumers"]
    assert re.fullmatch(r"store \w+ 111 dead mailer \w+ no group · 2 waiting", cell)


def test_stream_that_a_full_summary_omits_has_a_lower_bound():
    store = reported("store", failures=with_lower_bounds([FailureSummary("parcels", "dead", "E", SUMMARY_ROWS, 9)]))
    assert [f"{count:,}" for count in reported_counts(store, "orders")] == ["0+", "0"]


@pytest.fixture
def harness(database_url, redis_url, prefix):
    with RelayHarness(database_url, redis_url, prefix) as instance:
        yield instance


@pytest.fixture
def store(harness):
    """Return a function that creates a worker, which dead-letters one type and keeps retrying another."""
    consumer = Consumer("store", topics=[TOPIC], start="earliest", retry=Retry(retry_on=(OSError,), first_seconds=600))
    consumer.ignore("viewed")

    @consumer.on("credited", order=Order.ANY)
    def reject(event, session):
        raise Reject("unknown currency")

    @consumer.on("debited", order=Order.ANY)
    def fail(event, session):
        raise OSError("the bank is unavailable")

    with ExitStack() as stack:

        def start(database_url, **options):
            servers = {"database_url": database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
            settings = ConsumerSettings(**servers, **options, block_seconds=0.001)
            return stack.enter_context(closing(Worker(consumer, settings)))

        yield start


def page(harness, path):
    """Return a page of a new dashboard, which has no cached status."""
    sources = {"sources": None, "key_prefix": harness.prefix}
    return log_in(client(harness.database_url, harness.redis_url, **sources)).get(path).text


@pytest.mark.long
@pytest.mark.parametrize("is_local", [True, False])
def test_failures_of_a_backfill_are_counted_with_those_of_the_lanes(harness, store, migrated_databases, is_local):
    database_url = harness.database_url
    if not is_local:
        database_url = migrated_databases("consumer")
    relay = harness.relay(check_seconds=0.01, trim_seconds=0.01, lanes={TOPIC: 2})
    harness.write(3)
    harness.write(2, type="debited")
    drain(relay)
    worker = store(database_url, lanes={TOPIC: 2})

    def has_failures(waiting, dead):
        relay.run_once()
        loop_clock.advance(5)
        worker.run_once()
        [state] = consumer_states(status(harness.settings()))
        return (state.waiting, state.dead) == (waiting, dead)

    eventually(lambda: has_failures(2, 3))
    harness.write(1)
    eventually(lambda: has_failures(2, 4))
    assert failures(page(harness, "/topics"), TOPIC) == {"store": ("2", "4")}
    assert "2 waiting · 4 dead" in page(harness, "/")

    lines = command(harness, "status").stdout
    assert re.findall(r"(?:group store|replay for).* (\d+) dead letter", lines) == ["1", "3"]
    found = json.loads(command(harness, "status", "--json").stdout)
    assert [each["groups"][0]["dead"] for each in found["streams"]] == [1]
    top = command(harness, "top", COLUMNS="200").stdout
    assert re.search(rf"^{TOPIC}:@store +store +\w+( +-){{4}} +2 +3 ", top, re.MULTILINE)
    gauges = GaugeValues()
    _add_failures(gauges, failure_counts(harness.settings(database_url=database_url), "public"))
    assert gauges.series == {
        "outbox_dead_letters": {("store", TOPIC): 4},
        "outbox_waiting_events": {("store", TOPIC): 2},
    }

    worker.close()
    assert command(harness, "drop-group", "store", "--yes", "--force").exit_code == 0
    if is_local:  # dropping its last group deletes a consumer's report
        assert failures(page(harness, "/topics"), TOPIC) == {"store": ("2", "4")}
        lines = command(harness, "status").stdout
        assert sorted(re.findall(r"^stream .* (\d+) dead letter", lines, re.MULTILINE)) == ["1", "3"]


@pytest.mark.long
def test_types_follow_the_report_of_a_real_worker(harness, store, consumer_database_url):
    relay = harness.relay(check_seconds=0.01, trim_seconds=0.01)
    worker = store(consumer_database_url)
    harness.write(1, type="viewed")

    def is_registered():
        worker.run_once()
        relay.run_once()
        return harness.db.execute("SELECT count(*) FROM outbox_group").fetchone()[0]

    def handlers():
        return {type: row["Handled by"] for type, row in table(page(harness, "/topics"), label).items()}

    label = f"Event types of {TOPIC}"
    eventually(is_registered)
    assert handlers() == {
        "credited": "store",
        "debited": "store",
        "viewed": "no consumer",
        "any other type": "no consumer",
    }
    worker.close()
    assert handlers()["credited"] == "store old report"

    key = harness.prefix + REPORTS_KEY
    written_at, _, report = harness.redis.hget(key, "store").partition(b" ")
    released = {name: value for name, value in json.loads(report).items() if not name.endswith("_types")}
    harness.redis.hset(key, "store", written_at + b" " + json.dumps(released).encode())
    assert table(page(harness, "/topics"), label)["any other type"]["Unknown"] == "store incomplete report"

    harness.redis.delete(*harness.redis.keys(f"{harness.prefix}*"))
    assert table(page(harness, "/topics"), label)["any other type"]["Unknown"] == "store no report"
    assert failures(page(harness, "/topics"), TOPIC) == {"store": ("?", "?")}
