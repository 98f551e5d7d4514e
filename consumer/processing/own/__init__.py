"""The engine that runs handlers on the consumer's own connection, for consumers without ``database``.

* `transactions`, `invocation`: the transactions of a fetch, and one handler call.
* `sessions`, `text_statements`, `engine_settings`: the handler's Session, its fast path, and its inherited settings.
* `guard`, `driver_lock`: keep a handler inside the transaction.
* `async_call`, `async_session`, `async_savepoints`, `suspension`: run an async handler on the blocking connection.
* `django_orm`: makes Django's ORM join the transaction.
* `flask_sessions`: reports work that Flask-SQLAlchemy would discard.
"""
