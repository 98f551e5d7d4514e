"""Pure functions of the facts. They query no server and read no clock.

- `status`: the status, from its `consumers`, `streams`, `foreign_streams`, `queues` and `losses`.
- `states`, `failures`: each consumer's state and backlog, and descriptions of its failures and pauses.
- `problems`: the current problems, including `consumer_problems`, `stream_problems`, those of `schedules`,
  recorded `tables` and kept `copies`, and the doctors' `verdicts`.
- `trace`, `reported_outcomes`, `trace_report`: how far an event has come, and its description.
"""
