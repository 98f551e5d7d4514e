"""The alarm for a unique task whose failed calls are replaced by new ones."""

from contextlib import ExitStack
from datetime import timedelta

import pytest
import sqlalchemy

from consumer import RetryLater
from consumer.cli import app as consumer_app
from consumer.ledger import Ledger, Operations
from consumer.ledger.operator.inspection import summarize_failures
from consumer.operations.jobs import cancel
from outbox.diagnostics.judge.failures import are_retries_failing
from outbox.diagnostics.models import DEFAULT_THRESHOLDS
from outbox.transport.reports import ConsumerStatus
from tests.consumer.handlers.test_unique_tasks import NOW, RecordingTask
from tests.support.drivers import dialect
from tests.support.job_commands import LATER, JobCommands
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

FAILS = 1
SUCCEEDS = 2
POSTPONES = 3
TOMORROW = timedelta(days=1)


class FailingTask(RecordingTask):
    """A task whose argument decides its outcome. Its retries run only in `run_retries`, or once they are replaced."""

    def __init__(self, jobs, **options):
        super().__init__(jobs, retry=LATER, **options)
        self.during = self._act
        self.worker = jobs.worker(self.app)

    def _act(self, number):
        if number == FAILS:
            raise ValueError
        if number == POSTPONES:
            raise RetryLater(3600)

    def run_until(self, condition):
        def step():
            self.jobs.relay.run_once()
            self.worker.run_once()
            return condition()

        eventually(step, timeout_seconds=30)

    def run(self, job_id):
        self.run_until(lambda: self.outcomes(job_id) != [None])
        return job_id

    def fail_long_ago(self, number=FAILS):
        job_id = self.run(self.call(number))
        self.db.execute("UPDATE message_failures SET first_failed_at = now() - interval '1 day'")
        return job_id

    def run_retries(self, within="1 day"):
        """Run the retries that are due within a period, as if it had passed."""
        make_due = """
            UPDATE message_failures SET next_attempt_at = '2020-01-01' WHERE next_attempt_at < now() + %s::interval
        """
        self.db.execute(make_due, [within])
        unfinished = """
            SELECT count(*) FROM message_failures WHERE next_attempt_at = '2020-01-01' OR lease IS NOT NULL
        """
        self.worker.close()  # a new worker looks for retries at once
        self.worker = self.jobs.worker(self.app)
        self.run_until(lambda: self.jobs.count(unfinished) == 0)

    def purge(self):
        Ledger("mailer").admission.purge(self.db, 100)

    def has_alarm(self):
        consumer = ConsumerStatus("mailer", [], summarize_failures(self.db, "public", "mailer"))
        return are_retries_failing(consumer, DEFAULT_THRESHOLDS)

    def retries(self):
        return self.jobs.count("SELECT count(*) FROM message_failures")


@pytest.fixture
def jobs(database_url, redis_url, prefix):
    with ExitStack() as stack:
        yield JobCommands(database_url, redis_url, prefix, stack)


@pytest.fixture(params=["no transaction", "transaction", "database"])
def site(request, jobs, database_url):
    engine = sqlalchemy.create_engine(dialect(database_url))
    jobs.stack.callback(engine.dispose)
    database = engine if request.param == "database" else None
    return FailingTask(jobs, transaction=request.param != "no transaction", database=database)


@pytest.fixture
def plain(jobs):
    return FailingTask(jobs)


@pytest.mark.parametrize("command", ["retry", "give-up"])
def test_commands_leave_out_a_replaced_call(plain, jobs, command):
    plain.fail_long_ago()
    plain.run(plain.call(FAILS))
    plain.run_retries(within="1 minute")
    assert plain.retries() == 2
    result = jobs.run(consumer_app, command, "mailer", "--all", "--yes")
    assert (result.exit_code, "skipped" in result.output) == (0, False)


def test_cancelling_a_replaced_call_does_not_end_the_alarm(plain, jobs):
    first = plain.fail_long_ago()
    plain.call(SUCCEEDS, run_at=TOMORROW)
    plain.run_retries()
    assert cancel(jobs.db, Operations("mailer"), jobs.lists, "mail", first).status == "cancelled"
    assert plain.has_alarm()


@pytest.mark.parametrize("run_at", [None, NOW])
def test_alarm_lasts_until_a_call_succeeds(site, run_at):
    first = site.fail_long_ago()
    for _ in range(2):
        later = site.call(FAILS, run_at=run_at)
        site.run(later)
        site.run_retries(within="1 minute")
        site.purge()
        assert site.has_alarm()
        assert site.retries() == 2  # the oldest failure and the newest

    last = site.run(site.call(SUCCEEDS, run_at=run_at))
    site.call(FAILS, run_at=TOMORROW)
    site.purge()
    site.run_retries(within="1 minute")
    assert site.retries() == 0
    assert site.outcomes(first, later, last) == ["stale", "stale", "applied"]
    assert site.ran == [FAILS, FAILS, FAILS, SUCCEEDS]


def test_alarm_lasts_while_the_replacement_is_delayed(site):
    first = site.fail_long_ago()
    site.call(SUCCEEDS, run_at=TOMORROW)
    for _ in range(2):
        site.run_retries()
        assert site.has_alarm()
    assert site.ran == [FAILS]
    assert site.outcomes(first) == ["stale"]


def test_alarm_survives_a_crash_after_each_admission(plain):
    first = plain.fail_long_ago()
    second = plain.call(FAILS)
    assert plain.admit(second)
    assert not plain.admit(first)
    plain.run(second)
    plain.run_retries()
    assert plain.has_alarm()


def test_failure_counts_if_its_replacement_had_already_started(plain):
    def start_another(number):
        assert plain.admit(plain.call(SUCCEEDS, run_at=TOMORROW))
        raise ValueError

    plain.during = start_another
    plain.fail_long_ago()
    plain.run_retries()
    assert plain.has_alarm()


def test_success_ends_the_alarm_although_the_next_call_has_started(plain):
    plain.fail_long_ago()
    plain.run(plain.call(SUCCEEDS))
    plain.run(plain.call(FAILS))
    plain.run_retries(within="1 minute")
    assert not plain.has_alarm()
    assert plain.retries() == 1


def test_success_of_another_key_does_not_end_the_alarm(plain):
    plain.fail_long_ago()
    plain.call(SUCCEEDS, run_at=TOMORROW)
    plain.run(plain.call(SUCCEEDS, unique="other"))
    plain.run_retries()
    assert plain.has_alarm()


def test_alarm_ends_if_no_call_is_left(plain):
    plain.fail_long_ago()
    replacement = plain.call(SUCCEEDS, run_at=TOMORROW)
    plain.run_retries()
    plain.jobs.output("cancel", "mailer", str(replacement), "--unseen")
    plain.run_retries()
    assert plain.retries() == 0


def test_postponed_call_is_no_failure(plain):
    plain.fail_long_ago(POSTPONES)
    plain.call(SUCCEEDS, run_at=TOMORROW)
    plain.run_retries()
    assert plain.retries() == 0


def test_kept_failure_does_not_run_after_its_ledger_row_expires(plain):
    first = plain.fail_long_ago()
    plain.run(plain.call(POSTPONES))
    plain.run_retries(within="1 minute")
    plain.purge()
    plain.db.execute("DELETE FROM processed_messages WHERE event_id = %s", [first])  # as retention does
    plain.run_retries(within="1 minute")
    assert plain.ran == [FAILS, POSTPONES]
    assert plain.has_alarm()


def test_kept_failure_does_not_count_towards_the_limit_that_pauses_its_replacement(plain):
    plain.fail_long_ago()
    count = Ledger("mailer").retries.count
    assert count(plain.db, 10).total() == 1
    plain.call(SUCCEEDS, run_at=TOMORROW)
    plain.run_retries()
    assert plain.has_alarm()
    assert count(plain.db, 10).total() == 0
