from celery import shared_task
from shop.services import post


@shared_task(bind=True, max_retries=3)
def call_webhook(self, url):
    try:
        post(url, idempotency_key=self.request.id, retries=self.request.retries)
    except ConnectionError as error:
        raise self.retry(exc=error, countdown=2**self.request.retries) from error
