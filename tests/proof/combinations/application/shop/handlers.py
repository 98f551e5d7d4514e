"""The Django stacks."""

import os
import re

from django.conf import settings
from django.db import connection
from effects import SQL, effect

from consumer import Consumer
from outbox import Job, record
from shop import wallets

orders = Consumer("orders", topics=["orders", "effects"], database="default")
orders.keep_copy("copied_effects", topic="effects", type="effect")


def write(step, order):
    values = effect(step, order)  # before a task without a transaction connects, since its connection is not watched
    with wallets.audited(), connection.cursor() as cursor:
        cursor.execute(re.sub(r":\w+", "%s", SQL), list(values.values()))  # pgtrigger.ignore breaks named parameters


if os.environ["CODE"] == "django":
    billing = Consumer("billing", queues=["billing"], database="default")

    @orders.on("placed")
    def placed(event):
        write("placed", event.payload)
        record(connection, Job(queue="billing", type="invoice", payload=event.payload))

    @billing.job("invoice", transaction=True)
    def invoice(job):
        write("invoiced", job.payload)

else:
    if "django_tasks" in settings.INSTALLED_APPS:
        from django_tasks import task
    else:
        from django.tasks import task

    @orders.on("placed")
    def placed(event):
        write("placed", event.payload)
        invoice.enqueue(event.payload)

    @task
    def invoice(order):
        write("invoiced", order)

    @task
    def deposit(request):
        wallets.deposit(request)


@orders.on("paid")
def paid(event):
    if os.environ["CODE"] == "django_task":
        deposit.enqueue(event.payload)
    else:
        wallets.deposit(event.payload)
