"""Operator tasks on jobs.

* `lookup`: find queues, their consumers and single jobs.
* `cancellation`: cancel jobs by ID.
* `by_task`: count, list and cancel a queue's jobs by task and status.
* `outbox_jobs`: find the jobs that are still in the outbox.
"""

from consumer.operations.jobs.cancellation import Cancelled, cancel, predict_cancellation
from consumer.operations.jobs.lookup import FINISHED, OPEN, JobAdmin, JobDetails, open_job_admin, open_queues, status_of

__all__ = [
    "FINISHED",
    "OPEN",
    "Cancelled",
    "JobAdmin",
    "JobDetails",
    "cancel",
    "open_job_admin",
    "open_queues",
    "predict_cancellation",
    "status_of",
]
