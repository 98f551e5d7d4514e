"""The libraries behind ``Consumer(database=…)``. Their undocumented attributes have contract tests.

* `sqlalchemy_engine`: engines and session factories. `sqlalchemy_scope` is one handler call on them.
  `sqlalchemy_pool` diverts its checkouts, and `sqlalchemy_sessions` follows its Sessions through
  `sqlalchemy_listeners`. `sqlalchemy_options` keeps its execution options, and `sqlalchemy_text` compiles a returned
  statement.
* `own_engine`, `async_engine`: the engines of a consumer that has no ``database``.
* `async_drivers`: the driver's connection under an async engine.
* `flask_extension`: Flask-SQLAlchemy's ``db``.
* `django_alias`: an entry of Django's ``DATABASES``. `django_locks` ends a task that waits for its own lock.
* `sqlalchemy_spares`, `django_spares`: the connections of `separate_transaction` when the pool is full.
* `other_engines`, `other_aliases`: the connections of either library that are not the event's.
"""
