"""The rules for failures.

* `errors`: classify and describe an error.
* `groups`: find the error that stands for an exception group.
* `policy`, `on_dead`: choose between retry, parking and dead letter, and run the dead letter's callback.
* `unreadable`: leave a payload that does not match to a worker with another payload type.
* `other_handlers`: leave an event that ``ignore("*")`` would skip to a worker that handles its type.
* `login`: recognize that PostgreSQL rejects the application's login, which is no event's fault.
* `reporting`, `advice`: log a failure, with its likely cause.
"""
