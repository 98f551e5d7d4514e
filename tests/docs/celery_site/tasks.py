from celery import shared_task
from shop.models import Order
from shop.services import note


@shared_task(autoretry_for=(ConnectionError,), max_retries=1, retry_backoff=1, time_limit=60)
def send_receipt(order_id):
    email = Order.objects.get(pk=order_id).email
    note("receipt", email)
    if email == "unreachable":
        raise ConnectionError(email)


@shared_task
def send_reminder(order_id):
    note("reminder", order_id)
