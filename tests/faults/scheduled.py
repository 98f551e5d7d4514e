"""A queue's consumer for ``consumer run``: `before` for any release, and `after`, which adds a schedule."""

from datetime import timedelta

from consumer import Consumer
from tests.faults.upgraded import record_effect

before, after = Consumer("ledger", queues=["work"]), Consumer("ledger", queues=["work"])
for each in (before, after):
    each.job("credited")(record_effect)
if hasattr(after, "periodic"):
    after.periodic(every=timedelta(days=100), type="interest")(record_effect)
