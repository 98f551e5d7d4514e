"""Add, stop, unsubscribe, drop and rename consumers while events flow: ``make soak-services SECONDS=600``.

Two outboxes publish two topics, and each consumer has its own database. The relays trim at once and Redis is sometimes
flushed. Each consumer's effects and reported gaps are compared with the producers' own tables. Each consumer also
keeps a copy of a table that one outbox records, which must equal its source without a resync by command.
"""
