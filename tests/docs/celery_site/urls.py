from django.urls import path
from shop import digests, views, webhooks  # noqa: F401  # no tasks module imports these

urlpatterns = [
    path("orders", views.place_order),
    path("orders/<int:order_id>/cancel-reminder", views.cancel_reminder),
    path("orders/<int:order_id>/resend-receipt", views.resend_receipt),
]
