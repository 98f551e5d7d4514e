"""Turn deliveries into outcomes. Nothing in this package talks to Redis.

A handler cannot tell how many events were read with its own: each call has its own transaction and Session::

    for each delivery, in stream order:                      planning, runner
        BEGIN; insert the ledger row; advance the version    the engine, bookkeeping
        call the handler with a new Session                  the engine
        COMMIT, usually without waiting for the disk         the engine
    barrier: wait for the disk and check the ledger rows     the engine

`processor.Processor` is the entry point. The caller acknowledges the deliveries after it returns.

* `planning`, `runner`, `key_order`: divide a fetch into units, and run them.
* `durability`: which commits wait for the disk. `recovery`: what follows a transaction that failed.
* `transactions`: the interface of an engine, which runs the transactions and the handler calls in them.
* `own`, `joined`: the engines, on the consumer's own connection and on the application's (``database=``).
* `calls`: jobs without a transaction, the lifespan, and the statistics of all calls.
* `bookkeeping`, `version_rules`, `on_dead`: write ledger rows, versions, retries and dead letters.
* `journal`: a consumer's own record of each job.
* `errors`, `outcomes`, `reporting`, `advice`: classify a failure, choose between retry and dead letter, and log it.
* `gateway`: the consumer's own connections, and the worker's other queries.

Both engines use:

* `wrapper`, `containment`, `aio`, `django_requests`: the context of a call, its timeout, and async calls.
* `django_atomic`, `django_thread`: show the event's transaction to Django's add-ons, such as query caches.
* `other_connections`: reports writes that are outside the transaction.
* `sql_lexer`, `sql_text`: divide SQL into statements, and recognize transaction control.
* `pipeline`: sends several statements per round trip.
"""
