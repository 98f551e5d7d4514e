from celery import shared_task
from shop.services import note


@shared_task
def send_digest():
    note("digest")
