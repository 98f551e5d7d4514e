"""The rules for failures.

* `errors`, `recovery`: classify an error, and decide what follows the transaction that it ended.
* `policy`, `on_dead`: choose between retry, parking and dead letter, and run the dead letter's callback.
* `reporting`, `advice`: log a failure, with its likely cause.
"""
