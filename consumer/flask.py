"""Names the replacement of ``init_app``."""

raise ImportError("consumer.flask was removed: instead of init_app(consumer, app), write Consumer(…, database=db)")
