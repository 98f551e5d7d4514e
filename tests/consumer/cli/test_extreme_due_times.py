"""Jobs that are due at the limits of `datetime`, in time zones in which those instants have no local time."""

from contextlib import ExitStack
from datetime import UTC, datetime

import psycopg
import pytest

from consumer.cli import app as consumer_app
from outbox.cli import app as outbox_app
from tests.consumer.handlers.test_unique_tasks import RecordingTask
from tests.support.dashboard import client, log_in, stop_cache_clock
from tests.support.job_commands import JobCommands
from tests.support.time_zones import process_time_zone  # noqa: F401 - a fixture
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

EARLIEST = datetime.min.replace(tzinfo=UTC)
LATEST = datetime.max.replace(tzinfo=UTC)


@pytest.fixture
def site(process_time_zone, database_url, redis_url, prefix):  # noqa: F811 - the fixture
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE \"{connection.info.dbname}\" SET TimeZone = '{process_time_zone}'")
    with ExitStack() as stack:
        yield RecordingTask(JobCommands(database_url, redis_url, prefix, stack))


def show_everywhere(site, job_id):
    """Return the output of each command and page that shows the job or its queue."""
    shown = {}
    for app, command in [
        (outbox_app, f"trace {job_id}"),
        (outbox_app, "queues"),
        (outbox_app, "status"),
        (consumer_app, f"jobs show mail {job_id}"),
        (consumer_app, "jobs list mail"),
    ]:
        for option in "", " --json":
            result = site.jobs.run(app, *(command + option).split())
            assert result.exit_code == 0, (command, result.output, result.exception)
            shown[command + option] = result.output
    browser = log_in(client(**site.jobs.addresses, sources=None))
    with stop_cache_clock():
        for path in "/", "/jobs/mail/?status=delayed", f"/jobs/mail/{job_id}", f"/event?id={job_id}":
            page = browser.get(path)
            assert page.status_code == 200, path
            shown[path] = page.text
    return shown


@pytest.mark.parametrize("process_time_zone", ["Asia/Kolkata"], indirect=True)  # in New York, it has a local time
def test_job_that_is_due_at_the_latest_time(site):
    worker = site.jobs.worker(site.app)
    job_id = site.call(1, run_at=LATEST)
    copies = "SELECT count(*) FROM outbox_delayed"
    eventually(lambda: (worker.run_once(), site.jobs.relay.run_once(), site.jobs.count(copies))[2])
    assert site.jobs.lists.job("mail", job_id).due_at == LATEST
    without_time = {name for name, text in show_everywhere(site, job_id).items() if "9999-12-31" not in text}
    assert without_time <= {"status", "status --json", "/"}
    site.jobs.output("cancel", "mailer", str(job_id))
    eventually(lambda: (site.jobs.relay.run_once(), site.jobs.count(copies) == 0)[1])


def test_job_that_is_due_at_the_earliest_time(site):
    job_id = site.call(1, run_at=EARLIEST, expires=LATEST)
    eventually(lambda: site.jobs.relay.run_once() and site.jobs.lists.job("mail", job_id))
    assert "ready" in show_everywhere(site, job_id)[f"trace {job_id}"]
    expired = site.call(2, unique="other", expires=EARLIEST)
    assert site.finish(job_id, expired) == ["applied", "stale"]
    assert "completed" in show_everywhere(site, job_id)[f"trace {job_id}"]
