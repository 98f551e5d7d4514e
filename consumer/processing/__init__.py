"""Turn deliveries into outcomes. Nothing in this package talks to Redis.

A handler cannot tell how many events were read with its own: each call has its own transaction and Session. The modules
at the top level are the main path, which `runner` holds from top to bottom::

    decode each delivery into an item                        `processor`, `decoding`, `outcomes`
    for each item, in stream order:                          `planning`, `unit_queue`
        BEGIN; insert the ledger row; advance the version    `transactions`, `bookkeeping`
        call the handler with a new Session                  `transactions`
        COMMIT, usually without waiting for the disk         `transactions`, `durability`
    wait for the disk and check the ledger rows              `barrier`, `gateway`

`processor.Processor` is the entry point. The caller acknowledges the deliveries after it returns. If a
transaction fails, `recovery` decides what runs in its place.

`transactions` is an interface. For a worker, `lending` implements it by lending the handler a connection.

The other packages each serve one purpose:

* `failures`: the rules for errors. `ordering`: order by key and by version.
* `calls`, `containment`, `aio`: the context of a call, its timeout, and async calls.
* `django_support`: what a worker does for Django. `sql`: reads and pipelines statements.
"""
