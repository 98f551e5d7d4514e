"""SQL for the commands and the dashboard.

* `operations`, `actions`, `selection`: an operator's queries, changes (``failure_history``), and their filter.
* `stored_context`: the context among a row's raw fields.
* `waiting_actions`: an operator's changes to waiting events.
* `sequences`: the restart of an `Order.NEXT` sequence.
* `activity`: counts of the last day, for the dashboard's charts.
* `inspection`, `event_records`: read-only queries for the outbox commands, on consumers and on single events.
* `gap_reports`: descriptions of gaps.
* `schedule_reports`: descriptions of schedules.
* `outcome_reports`: the outcomes that a worker reports to producers.
"""
