"""Turn deliveries into outcomes. Nothing in this package talks to Redis.

A handler cannot tell how many events were read with its own: each call has its own transaction and Session::

    for each delivery, in stream order:                      planning, runner
        BEGIN; insert the ledger row; advance the version    transactions, bookkeeping
        call the handler with a new Session                  calls, session
        COMMIT, usually without waiting for the disk         transactions
    barrier: wait for the disk and check the ledger rows     transactions

`processor.Processor` is the entry point. The caller acknowledges the deliveries after it returns.

* `gateway`: the worker's other queries.
* `planning`, `runner`, `key_order`: divide a fetch into units, run them, and recover from failed transactions.
* `transactions`, `pipeline`: the transactions of a fetch, and several statements per round trip.
* `bookkeeping`, `on_dead`: write ledger rows, versions, retries and dead letters.
* `journal`: a consumer's own record of each job.
* `errors`, `outcomes`, `reporting`, `advice`: classify a failure, choose between retry and dead letter, and log it.
* `calls`, `wrapper`, `containment`, `aio`, `session`: one handler call.
* `joined`: the counterparts of `transactions` and `calls` on the application's connection (``database=``).
"""
