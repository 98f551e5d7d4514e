"""A failed commit hook leaves a notice among the dead letters, and its event stays applied."""

import uuid
from dataclasses import replace

import psycopg
import pytest
from sqlalchemy.event import listen

from consumer import Consumer, Order, Reject
from consumer.ledger import Operations, Selection
from consumer.ledger.dead_letters import DeadLetters
from consumer.ledger.operator.inspection import summarize_failures
from consumer.ledger.operator.outcome_reports import read_outcomes
from consumer.operations.dead_letters import SkipReason, choose, discard, requeue
from consumer.operations.jobs.lookup import JobAdmin, status_of
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.errors import DatabaseUnavailable
from outbox.transport import ListTransport
from outbox.transport.reports import ConsumerStatus
from tests.consumer.processing.application import processor, run
from tests.support.bank import Note, delivery
from tests.support.dashboard import client, log_in
from tests.support.forms import form


def send_mail(_session):
    raise ConnectionError("the mail server is down")


def mails(event, session):
    session.add(Note(body="note"))
    listen(session, "after_commit", send_mail)


def mailer(bank, **options):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("paid", **options)(mails)
    return processor(bank, consumer)


def notices(bank):
    return bank.column("SELECT event_id FROM dead_letters WHERE reason = 'hook_failed' ORDER BY id")


def ids(*deliveries):
    return [uuid.UUID(each.fields[b"id"].decode()) for each in deliveries]


def problems(bank):
    status = ConsumerStatus("bank", [], summarize_failures(bank.connection, "public", "bank"))
    return [(each.level, each.code) for each in consumer_problems(status)]


def act(bank, action, **options):
    operations = Operations("bank")
    *_, progress = action(bank.connection, operations, choose(bank.connection, operations, Selection()), **options)
    return progress


def test_notice_has_the_error_on_every_driver(app):
    def handle(event):
        with app.Session() as session:
            mails(event, session)
            session.commit()

    assert app.run(handle, lambda event: None) == ["applied"] * 2
    [(event_type, error, traceback)] = app.bank.rows("SELECT type, error, traceback FROM dead_letters")
    assert (event_type, app.bank.notes) == ("type0", ["note"])
    assert error.startswith("ConnectionError: the mail server is down")
    assert "send_mail" in traceback


@pytest.mark.parametrize("forget", [False, True])
def test_notice_is_an_error_until_it_is_discarded_and_never_repeats_the_event(bank, forget):
    worker = mailer(bank)
    paid = delivery("paid")
    assert worker.process([paid]) == ["applied"]
    assert problems(bank) == [("error", "hook-failed")]
    assert act(bank, requeue).kept == {SkipReason.HOOK_FAILED: 1}
    assert bank.retry(worker) == []
    report = read_outcomes(bank.connection, "public", "bank", [])
    assert (report.may_have_failures, report.outcomes.failures) == (True, [])
    assert act(bank, discard, forget=forget).done == 1
    assert problems(bank) == []
    assert read_outcomes(bank.connection, "public", "bank", []).outcomes.failures == []
    assert worker.process([paid]) == ["duplicate"]
    assert (bank.notes, notices(bank)) == (["note"], [])


@pytest.mark.parametrize("order", [Order.KEY, Order.NEXT, Order.LATEST])
def test_notice_blocks_no_key_counts_towards_no_limit_and_calls_no_on_dead(bank, order):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("paid", order=order)(mails)
    dead = []
    consumer.on_dead(lambda event, failure: dead.append(event))
    worker = processor(bank, consumer)
    events = [delivery("paid", version, version=version) for version in (1, 2)]
    assert [worker.process([each]) for each in events] == [["applied"]] * 2
    assert (notices(bank), bank.retry(worker), dead) == (ids(*events), [], [])
    assert bank.column("SELECT version FROM dead_letters") == [None, None]
    assert not DeadLetters("bank").count_recent(bank.connection, 600, 10)
    assert not DeadLetters("bank").count_by_topic(bank.connection, 600, ["bank"])


def test_each_applied_event_of_a_batch_gets_one_notice(bank):
    consumer = Consumer("bank", topics=["bank"])

    @consumer.on_batch("paid")
    def mail_twice(events, session):
        mails(events, session)
        session.commit()
        session.add(Note(body="note"))

    worker = processor(bank, consumer)
    events = [delivery("paid", key=key) for key in "abc"]
    assert worker.process(events[:1]) == ["applied"]
    assert worker.process(events) == ["duplicate", "applied", "applied"]
    assert notices(bank) == ids(*events)


def test_hook_that_fails_after_a_retry_leaves_a_notice(bank):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("paid")(lambda event, session: (1 / (event.attempt - 1), mails(event, session)))
    worker = processor(bank, consumer)
    paid = delivery("paid")
    assert (worker.process([paid]), bank.retry(worker)) == (["retry"], ["applied"])
    assert notices(bank) == ids(paid)


def test_hooks_of_a_rollback_and_of_on_dead_leave_no_notice(bank):
    def reject(event, session):
        session.add(Note(body="undone"))
        session.flush()
        listen(session, "after_rollback", send_mail)
        raise Reject("no")

    consumer = Consumer("bank", topics=["bank"])
    consumer.on("paid")(reject)
    consumer.on_dead(lambda event, failure, session: mails(event, session))
    worker = processor(bank, consumer)
    assert (worker.process([delivery("paid")]), bank.retry(worker)) == (["retry"], ["dead"])
    assert (bank.notes, bank.column("SELECT reason FROM dead_letters")) == (["note"], ["rejected"])


def test_notice_is_stored_before_the_next_handler_can_crash_the_process(bank):
    seen = []
    assert run(bank, Consumer("bank", topics=["bank"]), mails, lambda event: seen.extend(notices(bank)))
    assert len(seen) == 1


@pytest.mark.parametrize("is_reply_lost", [False, True])
def test_outage_delays_the_acknowledgement_until_one_notice_is_stored(bank, monkeypatch, is_reply_lost):
    insert = DeadLetters.insert

    def fail(self, connection, letters, *rest):
        if is_reply_lost:
            insert(self, connection, letters, *rest)
        if not rest:  # the handler's transaction passes a lock timeout
            raise psycopg.OperationalError("the connection was lost")

    worker = mailer(bank)
    events = [delivery("paid")]
    with monkeypatch.context() as patch:
        patch.setattr(DeadLetters, "insert", fail)
        with pytest.raises(DatabaseUnavailable):
            worker.process(events)
    assert worker.process(events) == ["applied"]
    assert (bank.notes, notices(bank)) == (["note"], ids(*events))


def test_event_whose_commit_was_lost_gets_no_notice(bank):
    def lose_commit(_session):
        bank.connection.execute("DELETE FROM processed_messages")
        raise ConnectionError("the server has failed over")

    hooks = [lose_commit]

    def handle(event, session):
        session.add(Note(body="note"))
        if hooks:
            listen(session, "after_commit", hooks.pop())

    assert bank.run(handle) == ["applied"]
    assert notices(bank) == []


@pytest.mark.long
def test_job_with_a_notice_has_completed(bank, redis_url):
    consumer = Consumer("bank", queues=["mail"])
    consumer.job("paid")(mails)
    job = replace(delivery("paid"), stream="queue/mail")
    assert processor(bank, consumer).process([job]) == ["applied"]
    assert notices(bank) == ids(job)
    lists = ListTransport.from_url(redis_url, prefix=f"{uuid.uuid4().hex}:")
    bank.callback(lists.close)
    admin = JobAdmin(bank.connection, "public", lists)
    admin.owners["mail"] = {"bank"}
    assert [status_of(each) for each in admin.find_jobs([str(ids(job)[0])], ["bank"], ["mail"])] == ["completed"]
    assert list(admin.jobs("mail", "failed")) == []


@pytest.mark.long
def test_dashboard_shows_and_discards_a_notice(bank):
    mailer(bank).process([delivery("paid")])
    [number] = bank.column("SELECT id FROM dead_letters")
    browser = log_in(client(bank.url))
    assert "a commit hook failed" in browser.get("/dead/bank/?reason=hook_failed").text
    page = browser.get(f"/dead/bank/{number}").text
    assert "the mail server is down" in page
    assert "Requeue…" not in page
    assert "1 dead letter discarded" in form(browser.get(f"/dead/bank/discard?id={number}")).send(browser).text
    assert notices(bank) == []
