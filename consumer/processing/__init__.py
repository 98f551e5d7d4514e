"""Turn deliveries into outcomes. Nothing in this package talks to Redis.

A handler cannot tell how many events were read with its own: each call has its own transaction and Session::

    for each delivery, in stream order:                      planning, runner
        BEGIN; insert the ledger row; advance the version    transactions, bookkeeping
        call the handler with a new Session                  invocation, sessions, guard
        COMMIT, usually without waiting for the disk         transactions
    barrier: wait for the disk and check the ledger rows     transactions

If a handler fails, `errors` classifies the exception, `outcomes` chooses between a retry and a dead letter, and
`bookkeeping` stores the result.

`processor.Processor` is the entry point. The caller acknowledges the deliveries after it returns.
"""
