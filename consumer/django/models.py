"""The results of ``django.tasks``. JSON is stored as text, because jsonb reorders keys and rejects NUL characters."""

from typing import Any, ClassVar, Self

from django.db import models


class _NoRows(models.Manager[Any]):
    def get_queryset(self) -> models.QuerySet[Any]:
        return super().get_queryset().none()


class _JobRecord(models.Model):
    """A row that is useless without its job, and so, like the job, is neither dumped nor flushed.

    ``dumpdata`` reads the first manager, and ``flush`` skips unmanaged models. Migrations skip those too, so a change
    of the tables needs ``RunSQL``.
    """

    dumped = _NoRows()
    objects: ClassVar[models.Manager[Self]] = models.Manager()

    class Meta:
        abstract = True
        managed = False


class TaskCall(_JobRecord):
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


class TaskAttempt(_JobRecord):
    """One start of a call. It commits outside the task's transaction.

    As a column of `TaskCall`, it would conflict with the outcome above READ COMMITTED.
    """

    call = models.ForeignKey(TaskCall, models.CASCADE)
    worker = models.TextField()
    started_at = models.DateTimeField()
    error_class = models.TextField(null=True)  # an import path
    traceback = models.TextField(null=True)
