"""The views and their URLs."""

from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from django.utils import timezone
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from examples.django.orders.services import add_to_total, place_order


@csrf_exempt
@require_POST
def create_order(request: HttpRequest) -> JsonResponse:
    order = place_order(request.POST["customer"], int(request.POST["amount_cents"]))
    return JsonResponse({"order": order.pk}, status=201)


@csrf_exempt
@require_POST
def create_store_sale(request: HttpRequest) -> HttpResponse:
    """Count a sale in a physical store, which has no order."""
    add_to_total(request.POST["customer"], int(request.POST["amount_cents"]), timezone.now())
    return HttpResponse(status=204)


urlpatterns = [path("orders", create_order), path("store-sales", create_store_sale)]
