"""Two services that share only events, and a demo of duplicate, interrupted, rolled-back and late events.

The code to copy:

* `events`     the declarations of the events, which both services import
* `payments`   the producer, which commits a business row and its event together
* `wallets`    the consumer, which applies each event exactly once
* `settings`   the database URL, which each service reads from its own environment

The demo, which ``make demo`` or ``python -m examples.wallet`` runs:

* `demo`       the scenarios and their expected results
* `late_moves` address changes that arrive after a newer one, or after a deletion
* `naive`      three incorrect consumers without a ledger (deduplication table)
* `processes`  child processes and their crash points
* `compose`    the demo of compose.yaml, whose containers deliver its events

`sandbox` isolates each scenario and `report` prints the results.

Amounts are integers in halala: 5,000 halala are 50.00 riyal.
"""
