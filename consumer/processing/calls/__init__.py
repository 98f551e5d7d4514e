"""Call the application's code outside a transaction, and count handler calls.

* `direct_jobs`, `without_transaction`: jobs whose handler takes no session.
* `lifespan`: the consumer's startup and shutdown code.
* `statistics`: counts and durations of all handler calls, by registered type.
"""
