from celery import chain, shared_task
from shop.models import Invoice
from shop.services import note


def bill(order_id):
    chain(create_invoice.s(order_id), send_invoice.s()).delay()


@shared_task
def create_invoice(order_id):
    invoice = Invoice.objects.create(order_id=order_id)
    return invoice.pk


@shared_task
def send_invoice(invoice_id):
    note("invoice", Invoice.objects.get(pk=invoice_id).order.email)
