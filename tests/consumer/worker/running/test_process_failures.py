"""Crashes and shutdown deadlines of processes that run many jobs without a transaction."""

import signal

import pytest

from tests.support.consumer_harness import job, start_counts
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.parametrize("site", ["queue"], indirect=True)]

HANDLERS = """
import asyncio, os, signal
from pathlib import Path
from consumer import Consumer, Retry

wallet = Consumer("ledger", queues=["accounts"], retry=Retry(first_seconds=0.01))

@wallet.job("credited")
async def call(job):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{job.id}\\n")
    await asyncio.sleep(0.02)
    if str(job.id) == os.environ.get("DEADLY"):
        os.kill(os.getpid(), signal.SIGKILL)
    while Path("closed").exists():
        await asyncio.sleep(0.01)
"""


def run(site, *options, **environment):
    site.hand_out(HANDLERS)
    return site.run("consumer", "run", "shop:wallet", "--concurrency", "20", *options, **environment)


def test_only_the_job_that_crashes_the_process_is_dead_lettered(site):
    jobs = [job() for _ in range(60)]
    site.lists.enqueue(jobs)
    run(site, "--processes", "2", DEADLY=str(jobs[5].id), CONSUMER_CLAIM_SECONDS="60")
    eventually(lambda: site.statuses() == {"completed": 59, "failed": 1}, 120, site.output())
    with site.connect() as connection:
        assert connection.execute("SELECT event_id, reason FROM dead_letters").fetchall() == [
            (jobs[5].id, "process_died")
        ]


@pytest.mark.parametrize(("ending", "code"), [(signal.SIGKILL, -9), (signal.SIGTERM, 75)])
def test_interrupted_jobs_run_again_in_the_next_process(site, ending, code):
    (site.folder / "closed").touch()
    site.add(30)
    first = run(site, CONSUMER_DRAIN_SECONDS="0.1", CONSUMER_CLAIM_SECONDS="600")
    eventually(lambda: len(start_counts(site)) == 20)
    first.send_signal(ending)
    assert first.wait(60) == code
    if ending == signal.SIGKILL:
        site.expire_claims()
    (site.folder / "closed").unlink()
    run(site, CONSUMER_CLAIM_SECONDS="600")
    eventually(lambda: site.statuses() == {"completed": 30})
    assert sorted(start_counts(site).values()) == [1] * 10 + [2] * 20
