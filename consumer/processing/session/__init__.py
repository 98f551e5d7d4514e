"""The handler's Session on the consumer's own connection. A consumer with ``database=`` has its own instead.

* `sessions`, `text_statements`, `engine_settings`: the Session, its fast path, and its inherited settings.
* `guard`, `sql_text`, `driver_lock`: keep a handler inside the transaction.
* `django_orm`: makes Django's ORM join the transaction.
* `other_connections`, `flask_sessions`: report writes that are outside the transaction.
"""
