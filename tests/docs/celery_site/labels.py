from celery import shared_task
from shop.services import print_label, request_label


@shared_task(bind=True, max_retries=2)
def fetch_label(self, parcel_id):
    reply = request_label(parcel_id)
    if reply.retry_after:
        raise self.retry(countdown=reply.retry_after)
    print_label(reply)
