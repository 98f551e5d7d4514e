"""Inject random faults under load: ``make soak SECONDS=600``.

Writers credit accounts and record events while relays and consumers run as separate processes behind proxies. When the
faults stop, the system must recover unaided, and every invariant is checked against the outbox. Ctrl-C stops the faults
early and runs the checks.
"""
