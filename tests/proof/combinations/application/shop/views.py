"""The oracle's direct calls with Django."""

from django.db import transaction

from shop import wallets
from shop.models import Wallet


def balance(wallet):
    return Wallet.objects.get(name=wallet).cents


def deposit(request):
    with transaction.atomic():
        wallets.deposit(request)
