"""Call the application's code.

* `invocation`: one handler call on the consumer's own connection.
* `direct_jobs`, `without_transaction`: jobs whose handler takes no session.
* `lifespan`: the consumer's start-up and shutdown code.
"""
