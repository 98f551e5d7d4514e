"""The service: POST /orders."""

from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from examples.django.orders.models import Order
from outbox import Event, record


@csrf_exempt
@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    """Create an order and record its event in one transaction."""
    customer, amount = request.POST["customer"], int(request.POST["amount_halala"])
    with transaction.atomic():
        order = Order.objects.create(customer=customer, amount_halala=amount)
        payload = {"order": order.pk, "amount_halala": amount}
        record(connection, Event(topic="orders", type="order.placed", key=customer, payload=payload))
    return JsonResponse({"order": order.pk}, status=201)


urlpatterns = [path("orders", place_order)]
