"""Tasks that depend on Celery's defaults."""

from __future__ import annotations

from typing import TYPE_CHECKING

from celery import shared_task
from shop.services import note

if TYPE_CHECKING:
    from catalog import JsonDict


@shared_task
def send_receipt(recipients: str, details: JsonDict):
    """Has the name of a task in another module, an outdated annotation, and one that cannot be resolved."""
    note("staff", *recipients, details["total"])


@shared_task(name="staff.audit")
def audit():
    note("audit")
    raise RuntimeError("the audit failed")
