"""The wallet service, which consumes events. Its database needs the ledger, but no outbox.

Create the tables, then start a worker::

    python -m examples.wallet.wallets.migrate
    consumer migrate
    consumer run examples.wallet.wallets.handlers:wallet
"""
