from celery import Task, shared_task
from shop.services import set_status


class TrackedTask(Task):
    def before_start(self, task_id, args, kwargs):
        set_status(args[0], "running")

    def on_success(self, retval, task_id, args, kwargs):
        set_status(args[0], "done")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        set_status(args[0], "failed")


@shared_task(base=TrackedTask)
def run_import(import_id):
    if import_id == "corrupt":
        raise ValueError(import_id)
