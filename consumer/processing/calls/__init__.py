"""What surrounds a call of the application's code.

* `wrapper`: the context and the result of a call.
* `direct_jobs`, `without_transaction`: jobs whose handler takes no session.
* `lifespan`: the consumer's startup and shutdown code.
* `statistics`: counts and durations of all handler calls, by registered type.
"""
