"""Operator tasks, shared by the command line and the dashboard.

* `dead_letters`: requeue and discard dead letters.
* `waiting`: retry and give up waiting events.
* `jobs`: look up, count and cancel jobs.
* `reconcile`: compare an outbox with a ledger. `lost_versions` repairs the versions that lost events have set.
  `unrestorable` finds the events that a repair cannot apply again.
* `publishers`: find the outboxes that publish a consumer's topics, and decide whether a given outbox does.
* `resync`: compare kept copies with their sources.
* `pauses`: pause and resume a consumer.
* `cloning`: give a new consumer the state of a stopped one.
* `doctor`: diagnose a consumer's servers and tables. `startup` does so for a process, and logs its handlers.
* `checkpoint_checks`, `connection_checks`: detect a restore or copy, and too few connections.
* `filters`: parse filters for dead letters and waiting events.
* `views`: format dead letters, waiting events and jobs as text or JSON.
"""
