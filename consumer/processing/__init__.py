"""Turn deliveries into outcomes. Nothing in this package talks to Redis.

A handler cannot tell how many events were read with its own: each call has its own transaction and Session::

    for each delivery, in stream order:                      planning, runner
        BEGIN; insert the ledger row; advance the version    transactions, bookkeeping
        call the handler with a new Session                  invocation, sessions, guard
        COMMIT, usually without waiting for the disk         transactions
    barrier: wait for the disk and check the ledger rows     transactions

`processor.Processor` is the entry point. The caller acknowledges the deliveries after it returns.

* `processor`: the worker's interface to the consumer's database.
* `planning`: divides a group of deliveries into units, each one transaction with at most one handler call.
* `runner`: runs the units and recovers from failed transactions.
* `transactions`, `pipeline`: the group's transactions, and several statements per round trip.
* `bookkeeping`: writes ledger rows, versions, retries and dead letters.
* `joined`: the counterparts of `transactions` and `invocation` on the application's connection (``database=``).
* `key_order`: the `Order.KEY` keys that cannot advance.
* `direct_jobs`: checks and records jobs without a transaction.
* `on_dead`: commits a dead letter together with the consumer's callback.
* `invocation`, `without_transaction`, `calls`, `timeouts`: one handler call, its wrapper and its timeout.
* `event_loop`, `async_calls`: the handlers' event loop, and timeouts on it.
* `async_tasks`, `task_ownership`, `child_processes`: the tasks and processes that a handler starts.
* `async_transaction`, `async_session`, `async_savepoints`, `suspension`: async handlers in a transaction.
* `lifespan`: the consumer's start-up and shutdown code.
* `sessions`, `text_statements`, `engine_settings`: the handler's Session, its fast path, and its inherited settings.
* `django_orm`: makes Django's ORM join the transaction.
* `other_connections`, `flask_sessions`: report writes that are outside the transaction.
* `guard`: keeps a handler inside the transaction.
* `sql_text`: what a statement does to its transaction.
* `driver_lock`: access to psycopg's connection lock.
* `errors`, `outcomes`, `reporting`: classify a failure, choose between retry and dead letter, and log the result.
* `advice`: suggests fixes for known errors of other libraries.
"""
