"""Operator tasks, shared by the command line and the dashboard.

* `dead_letters`: requeue and discard dead letters.
* `jobs`: look up and cancel jobs.
* `reconcile`: compare an outbox with a ledger.
* `doctor`: diagnose a consumer's servers and tables. `checkpoint_checks` detects a restore or copy.
* `filters`: parse filters for dead letters and waiting events.
* `views`: format dead letters, waiting events and jobs as text or JSON.
"""
