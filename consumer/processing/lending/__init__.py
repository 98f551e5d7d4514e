"""Run a handler in the event's transaction, on a connection of the consumer's ``database`` or of its own engine.

A function runs as if it were called directly, but its commits become permanent together::

    take a connection from the database; BEGIN; insert the ledger row           `transactions`, `drivers`
    call the handler. Each checkout in its context gets a view of the connection:   `invocation`, `loan`, `view`
        first statement         SAVEPOINT                                       `savepoints`
        commit()                check deferred constraints, queue the hooks     `local_settings`, `hook_state`
        rollback(), close()     ROLLBACK TO SAVEPOINT
    COMMIT; run the queued hooks; barrier on the consumer's own connection      `transactions`

The view is a DB-API connection, below both ORMs, so their sessions and atomic blocks run unchanged.

* `connection`, `cursor`: the drivers' interfaces on top of a `view`. `proxy` is their base class.
* `returned`: the handler's `Execute`, while it waits for the round trip of the commit.
* `pipelines`: a view's substitute for psycopg's pipeline mode.
* `pending_commits`, `stand_ins`, `snapshots`: keep the work of a Session's commits from its rollback listeners.
* `database`: the interface to a database. `adapters` implements it for each library, and `databases` selects one.
* `startup`: selects the adapter, and checks the database against the consumer's own connection.
* `join_check`: proves at startup that a handler's session joins the transaction.
* `greenlets`: runs this code on the event loop for an async engine.
* `turns`: orders the transactions of a handler's tasks and threads.
* `leftovers`: decides whether a task or thread that has outlived its handler may use the database.
* `replies`: the command tags and transaction status that each driver has received.
* `other_connections`: refuses a handler's write to the event's database outside its transaction.
* `session_state`: keeps what an event leaves on a Django connection from reaching the next event.
* `separate`: `separate_transaction`.
* `watches`: lets the watchdog observe each driver's connection.
"""
