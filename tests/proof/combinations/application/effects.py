"""What every stack's handlers write, and the points at which the scenario disturbs them."""

import os
import time
from pathlib import Path

from opentelemetry import trace

from consumer import RetryLater

SQL = "INSERT INTO effects VALUES (:step, :number, :trace, :attachment)"


def effect(step, order):
    """Return the parameters of `SQL`. The scenario can make an order fail, attach data to its invoice, or hold that."""
    if order.get("fails") and step == "placed":
        _fail_twice(order)
    is_invoice = step == "invoiced"
    with open("calls", "a") as calls:
        print(step, order["number"], os.getpid(), file=calls)
    while is_invoice and order.get("is_held") and not Path("released").exists():
        time.sleep(0.05)
    return {
        "step": step,
        "number": order["number"],
        "trace": f"{trace.get_current_span().get_span_context().trace_id:032x}",
        "attachment": "x" * order.get("attachment_bytes", 0) if is_invoice else "",
    }


def _fail_twice(order):
    """The worker logs the first error at the level DEBUG, and the second at ERROR."""
    for error in (RetryLater(0.1), RuntimeError("injected failure")):
        marker = Path(f"order-{order['number']}-{type(error).__name__}")
        if not marker.exists():
            marker.touch()
            raise error
