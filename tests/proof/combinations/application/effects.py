"""What every stack's handlers write, and the points at which the scenario disturbs them."""

import os
import time
from pathlib import Path

from opentelemetry import trace

SQL = "INSERT INTO effects VALUES (:step, :number, :trace, :attachment)"


def effect(step, order):
    """Return the parameters of `SQL`. The scenario can attach data to an order's invoice, or hold it."""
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
