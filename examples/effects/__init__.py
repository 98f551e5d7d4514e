"""External side effects: email, and payment APIs with and without idempotency keys.

An external call cannot join a transaction. A handler therefore records a job with an ID derived from its event, and a
separate consumer makes the call. See docs/how-to/effects.md for the remaining risks.
"""
