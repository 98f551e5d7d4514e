"""What happened to an order: the search by key or context value, in the command and the dashboard."""

import html
import json
import re
import uuid
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from unittest import mock

import psycopg
import pytest

from consumer import Consumer, Order, Reject
from outbox import Event, Job, context, record
from outbox.diagnostics import trace
from outbox.envelope.event_filter import EventFilter
from outbox.settings import RelaySettings
from outbox.store.delayed import DelayedQueries
from outbox.transport.redis.servers import Server
from tests.consumer.dashboard.searching import outcomes
from tests.support.dashboard import client, log_in
from tests.support.restores import check
from tests.support.teams import Team
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

KEY = str(uuid.UUID(int=9, version=4))
REQUEST = "correlationid=<b>'%s{x}"


@pytest.fixture
def team(migrated_databases, redis_url, prefix, monkeypatch):
    monkeypatch.setattr("outbox.diagnostics.trace._REDIS_SECONDS", 30)
    with ExitStack() as stack:
        yield lambda *branches: Team(migrated_databases(*branches), redis_url, prefix, stack)


def event(type="placed", topic="orders", key=KEY, **fields):
    return Event(topic=topic, type=type, key=key, payload="secret", **fields)


def in_request():
    return context.bind(correlationid=REQUEST.partition("=")[2], tenant="acme")


def consume(service, name, topic):
    consumer = Consumer(name, topics=[topic])
    consumer.on("placed", order=Order.ANY)(lambda event, session: None)

    @consumer.on("refused", order=Order.ANY)
    def refuse(event, session):
        raise Reject("secret\x1b[2J")

    worker = service.start(consumer)
    while worker.run_once():
        pass
    return worker


def write(service, *events):
    with psycopg.connect(service.url) as connection:
        record(connection, *events)


def browse(service, **options):
    servers = service.servers
    return log_in(client(service.url, servers["redis_url"], key_prefix=servers["key_prefix"], sources=None, **options))


def listed(result):
    """Return the states and texts of each event's outcomes in a command's JSON, by ID."""
    found = json.loads(result.stdout)
    events = found["key_events"] if isinstance(found, dict) else found
    return {each["id"]: [(step["state"], step["text"]) for step in each["outcomes"]] for each in events}


def test_every_form_shows_each_outcome_in_each_service(team):
    orders = team("outbox", "consumer")
    placed, refused, reply = event(), event("refused"), event("refused", "payments")
    deadline = event("expired", run_at=timedelta(hours=1))
    shipping = consume(team("consumer"), "shipping", "orders")
    orders.publish(event(key="other"))
    with in_request():
        orders.publish(placed, refused, deadline)
        team("outbox").publish(reply)
    consume(orders, "billing", "payments")

    def is_reported():
        check(shipping)
        return "finished by shipping" in orders.run("trace", "--key", KEY).stdout

    eventually(is_reported, 60)
    expected = listed(orders.run("trace", "--key", KEY, "--json"))
    last_steps = {
        str(refused.id): ("wrong", "dead-lettered by shipping"),
        str(placed.id): ("done", "finished by shipping"),
        str(deadline.id): ("open", "waiting until it is due at"),
        str(reply.id): ("wrong", "dead-lettered by billing as number 1"),
    }
    assert list(expected) == list(last_steps)
    for event_id, (state, words) in last_steps.items():
        assert (expected[event_id][-1][0], words in expected[event_id][-1][1]) == (state, True)

    for form in ([KEY], ["--key", KEY], ["--context", REQUEST], ["--context", REQUEST, "--context", "tenant=acme"]):
        assert listed(orders.run("trace", *form, "--json")) == expected
        result = orders.run("trace", *form)
        assert (result.exit_code, "\x1b" in result.stdout) == (0, False)
        assert all(event_id in result.stdout and words in result.stdout for event_id, (_, words) in last_steps.items())
    assert list(listed(orders.run("trace", "--key", KEY, "--topic", "payments", "--json"))) == [str(reply.id)]

    browser = browse(orders, dashboard_hide_payloads=True)
    for query in ({"id": KEY}, {"key": KEY}, {"id": REQUEST}, {"context": REQUEST}):
        page = browser.get("/event", query_string=query).text
        assert ("secret" in page, "<b>" in page) == (False, False)
        shown = outcomes(page)
        assert shown.keys() == last_steps.keys()
        assert all(words in shown[event_id][-1][1] for event_id, (_, words) in last_steps.items())


def test_argument_is_a_key_unless_it_is_only_an_id(team):
    orders = team("outbox")
    first, second, plain = event(id=uuid.UUID(KEY)), event(), event(key="o1")
    write(orders, first, second, plain)
    assert list(listed(orders.run("trace", "o1", "--json"))) == [str(plain.id)]
    assert list(listed(orders.run("trace", KEY, "--json"))) == [str(second.id), KEY]
    assert listed(orders.run("trace", str(second.id), "--json")) == {}
    [row] = json.loads(orders.run("trace", "--key", "o1", "--json").stdout)
    assert (row["position"], row["topic"], row["type"], row["payload_bytes"]) == (3, "orders", "placed", 8)


def test_text_tells_the_story_in_order_and_json_lists_the_newest_first(team):
    orders = team("outbox", "consumer")
    late, soon = event(run_at=timedelta(hours=2)), event(run_at=timedelta(hours=1))
    first, reply, last = event(), event("refused", "payments"), event()
    write(orders, late, soon, first)
    team("outbox").publish(reply)
    consume(orders, "billing", "payments")
    write(orders, last)
    headings = [line for line in orders.run("trace", KEY).stdout.splitlines() if not line.startswith(" ")]
    assert [line.split()[-1] for line in headings] == [str(each.id) for each in (first, reply, last, soon, late)]
    assert list(listed(orders.run("trace", KEY, "--json")))[:2] == [str(last.id), str(first.id)]


def test_key_is_found_as_people_paste_it(team):
    orders = team("outbox")
    key, upper_key = "3f2b8c1e-9d4a-4e6b-8a7c-1234567890ab", "AAAAAAAA-9D4A-4E6B-8A7C-1234567890AB"
    lower, upper = event(key=uuid.UUID(key)), event(key=upper_key)
    plain, spaced = event(key="o1"), event(key="o1 ")
    write(orders, lower, upper, plain, spaced, event(key=upper_key.lower()))
    browser = browse(orders)
    cases = {key.upper(): lower, f" {key} ": lower, key.replace("-", ""): lower, " o1": plain}
    exact = {upper_key: upper, "o1 ": spaced}
    for text, wanted in (cases | exact).items():
        for form in ([text], ["--key", text]):
            assert list(listed(orders.run("trace", *form, "--json"))) == [str(wanted.id)], form
        assert list(outcomes(browser.get("/event", query_string={"key": text}).text)) == [str(wanted.id)]
    assert list(outcomes(browser.get(f"/event?id={key.upper()}").text)) == [str(lower.id)]
    assert json.loads(orders.run("trace", f" {plain.id} ", "--json").stdout)["known"]


def test_misplaced_argument_names_the_option_to_use(team):
    orders = team("outbox")
    result = orders.run("trace", "tenant=acme")
    assert (result.exit_code, "use --context" in result.stderr) == (3, True)
    assert "--context" not in orders.run("trace", "o1").stderr
    assert "give a key with --key" in str(orders.run("trace", "o1", "--topic", "orders").exception)


def test_context_search_matches_only_whole_values_of_the_context(team):
    orders = team("outbox", "consumer")
    wanted = event("refused")
    with context.bind(tenant="acme"):
        orders.publish(wanted)
    with context.bind(tenant="acme2", region="acme"):
        orders.publish(event("refused"))
    orders.publish(event("refused", headers={"tenant": "acme"}))
    consume(orders, "billing", "orders")
    for _ in ("in the outbox", "among the dead letters"):
        assert list(listed(orders.run("trace", "--context", "tenant=acme", "--json"))) == [str(wanted.id)]
        assert orders.run("trace", "--context", "tenant=acme", "--context", "tenant=acme2").exit_code == 3
        orders.sql("DELETE FROM outbox")

    for text in ("tenant", 'data="secret"', "tenant=\udcff"):
        assert "NAME=VALUE" in str(orders.run("trace", "--context", text).exception)
    assert "Unicode" in str(orders.run("trace", "\udcff").exception)
    assert browse(orders).get('/event?context=data="secret"').status_code == 400


def test_key_that_looks_like_a_context_value_is_a_key(team):
    orders = team("outbox")
    keyed = event(key="order:9")
    write(orders, keyed)
    assert list(outcomes(browse(orders).get("/event?id=order:9").text)) == [str(keyed.id)]


def test_context_search_says_where_it_stopped_and_continues(team, monkeypatch):
    orders = team("outbox")
    old = event()
    with context.bind(tenant="acme"):
        write(orders, old)
    write(orders, event(), event())
    monkeypatch.setattr("outbox.diagnostics.read.search._PAGE", 2)
    monkeypatch.setattr("consumer.dashboard.events._QUICK_SECONDS", -1)
    result = orders.run("trace", "--context", "tenant=acme", "--seconds", "0", "--json")
    assert (result.exit_code, listed(result), "timed out" in result.stderr) == (3, {}, True)

    browser = browse(orders)
    link = re.search(r'href="(/event\?context=[^"]+)" rel="next"', browser.get("/event?id=tenant=acme").text)
    assert list(outcomes(browser.get(html.unescape(link[1])).text)) == [str(old.id)]


@pytest.mark.parametrize(("table", "subject"), [("outbox_delayed", "delayed events"), ("dead_letters", "failures")])
def test_cancelled_search_is_not_reported_as_complete(team, monkeypatch, table, subject):
    orders = team("outbox", "consumer")
    write(orders, event())
    cancelled = mock.Mock(side_effect=psycopg.errors.QueryCanceled)
    if table == "outbox_delayed":
        monkeypatch.setattr(DelayedQueries, "first_due", cancelled)
    else:
        monkeypatch.setattr("consumer.extension.failed_events", cancelled)
    result = orders.run("trace", "--key", KEY)
    assert (result.exit_code, f"{subject} timed out" in result.stderr) == (0, True)
    assert f"{subject} reached its time limit" in browse(orders).get(f"/event?key={KEY}").text


def test_round_trips_do_not_grow_with_the_events(team, monkeypatch):
    orders = team("outbox", "consumer")
    for key, number in (("few", 1), ("many", 6)):
        with context.bind(tenant=key):
            for _ in range(number):
                orders.publish(event(), event("refused"), event(run_at=timedelta(hours=1)))
                orders.publish(Job(queue="mail", type="send", payload={}))
    consume(orders, "billing", "orders")
    calls = []
    for owner, name in ((Server, "run"), (psycopg.Cursor, "execute")):
        calls.append(mock.create_autospec(getattr(owner, name), side_effect=getattr(owner, name)))
        monkeypatch.setattr(owner, name, calls[-1])

    def count(tenant):
        before = [each.call_count for each in calls]
        history = trace.trace_history(RelaySettings(**orders.servers), EventFilter(context=(("tenant", tenant),)))
        return len(history.traces), [each.call_count - start for each, start in zip(calls, before, strict=True)]

    count("few")  # loads the scripts
    few, many = count("few"), count("many")
    assert (few[0], many[0], all(few[1])) == (4, 24, True)
    assert many[1] == few[1]


def test_delayed_event_is_traced_while_it_waits_and_afterwards(team):
    orders = team("outbox")
    waiting = event(run_at=datetime.max.replace(tzinfo=UTC))
    write(orders, waiting)
    result = orders.run("trace", str(waiting.id), "--payload", PGTZ="Pacific/Kiritimati")
    assert result.exit_code == 0
    assert all(words in result.stdout for words in ("placed of topic orders", "due at 9999-12-31 23:59:59Z", "secret"))
    assert json.loads(orders.run("trace", "--key", KEY, "--json").stdout)[0]["due_at"].startswith("9999-12-31")
    browser = browse(orders)
    page = browser.get(f"/event?id={waiting.id}").text
    assert ("due at 9999-12-31" in page, "Show payload" in page, "secret" in page) == (True, True, False)
    assert "secret" in browser.get(f"/event?id={waiting.id}&payload=1").text

    orders.sql("UPDATE outbox_delayed SET due_at = now() - interval '1 h', created_at = now() - interval '2 h'")
    assert "! overdue by " in orders.run("trace", KEY).stdout
    eventually(lambda: orders.publish() or "published, entry" in orders.run("trace", str(waiting.id)).stdout)
    assert "due" not in orders.run("trace", KEY).stdout


def test_event_that_is_moved_during_the_search_is_found(team, monkeypatch):
    orders = team("outbox")
    due = event(run_at=timedelta(hours=1))
    write(orders, due)
    find_newest = trace.find_newest

    def find_and_move(*arguments):
        newest = find_newest(*arguments)
        orders.sql("""
            WITH moved AS (DELETE FROM outbox_delayed RETURNING event_id, topic, type, key, data)
            INSERT INTO outbox (event_id, topic, type, key, data) TABLE moved""")
        return newest

    monkeypatch.setattr(trace, "find_newest", find_and_move)
    assert list(listed(orders.run("trace", "--key", KEY, "--json"))) == [str(due.id)]


def test_limit_on_delayed_events_is_stated(team):
    orders = team("outbox")
    events = [event(run_at=timedelta(hours=hours)) for hours in range(21, 0, -1)]
    write(orders, *events)
    result = orders.run("trace", "--key", KEY, "--json")
    assert list(listed(result)) == [str(each.id) for each in events[:0:-1]]
    assert "more delayed events match" in result.stderr
    assert "More delayed events match" in browse(orders).get(f"/event?key={KEY}").text


def test_role_that_cannot_read_delayed_events_is_told_so(team):
    orders = team("outbox")
    placed, waiting = event(), event(run_at=timedelta(hours=1))
    write(orders, placed, waiting)
    role = f"reader_{uuid.uuid4().hex}"
    orders.sql(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    orders.sql(f"REVOKE ALL ON outbox_delayed FROM {role}")
    try:
        url = psycopg.conninfo.make_conninfo(orders.url, options=f"-c role={role}")
        results = [orders.run("trace", text, DATABASE_URL=url) for text in (KEY, str(waiting.id))]
    finally:
        orders.sql(f"DROP OWNED BY {role}; DROP ROLE {role}")
    assert [result.exit_code for result in results] == [0, 3]
    assert all("cannot read outbox_delayed" in result.stderr for result in results)
    assert str(placed.id) in results[0].stdout
