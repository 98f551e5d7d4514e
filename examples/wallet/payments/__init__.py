"""The payment service, which produces events. Its database needs the outbox, but no ledger.

Create the tables and start a relay. Then call the functions in `service` from your request handlers::

    python -m examples.wallet.payments.migrate
    outbox migrate
    outbox relay
"""
