from celery import current_app
from django.db import transaction
from django.http import HttpResponse
from shop import staff
from shop.models import Order
from shop.tasks import send_receipt, send_reminder


@transaction.atomic
def place_order(request):
    order = Order.objects.create(email=request.POST["email"])
    send_receipt.delay_on_commit(order.pk)
    order.reminder_id = send_reminder.apply_async((order.pk,), countdown=3600).id
    order.save()
    transaction.on_commit(lambda: staff.send_receipt.delay([order.email], {"total": 5}))
    transaction.set_rollback(order.email == "declined")
    return HttpResponse(str(order.pk))


def cancel_reminder(request, order_id):
    order = Order.objects.get(pk=order_id)
    current_app.control.revoke(order.reminder_id)
    return HttpResponse()


async def resend_receipt(request, order_id):
    send_receipt.delay(order_id)
    return HttpResponse()
