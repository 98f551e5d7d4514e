"""The results of ``django.tasks``. JSON is stored as text, because jsonb reorders keys and rejects NUL characters."""

from django.db import models


class TaskCall(models.Model):
    """One call of a task. It commits with its job. Its outcome commits with the task's writes or the dead letter."""

    id = models.UUIDField(primary_key=True)  # of the job
    path = models.TextField()  # the task's import path
    backend = models.TextField()
    queue_name = models.TextField()
    priority = models.SmallIntegerField()
    run_after = models.DateTimeField(null=True)
    arguments = models.TextField()  # JSON: args and kwargs
    enqueued_at = models.DateTimeField()
    finished_at = models.DateTimeField(null=True, db_index=True)
    return_value = models.TextField(null=True)  # JSON; NULL unless the call succeeded
    failed_after = models.IntegerField(null=True)  # the number of attempts when it was last dead-lettered


class TaskAttempt(models.Model):
    """One start of a call. It commits outside the task's transaction.

    As a column of `TaskCall`, it would conflict with the outcome above READ COMMITTED.
    """

    call = models.ForeignKey(TaskCall, models.CASCADE)
    worker = models.TextField()
    started_at = models.DateTimeField()
    error_class = models.TextField(null=True)  # an import path
    traceback = models.TextField(null=True)
