"""The measured application, which credits wallets.

The adapters share `wallet` and `cli`, and the handlers in `service`, `service_async` and `service_django`. The variants
of the ``consumer`` suite share `handlers`.
`with_ours` and `jobs_ours` are this project's adapters, and `store` is the consumer of the ``tables`` suite.
`kept_copy` is the consumer of ``copies``, `declared` is the producer of ``declarations``, and `producer_django` is
one of ``writer``.
`flow` has the producer and the consumers of the ``recovery`` suite, and `mixes` is the consumer of ``sharing``.
`forms` has the handlers that ``checkouts`` compares.
`history` has the consumers of ``interfaces``, and `repairs` has the changes that it verifies.
"""
