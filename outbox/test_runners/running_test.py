"""Identify the running test, in which SQLite may replace PostgreSQL, and a request may start in a `bind` block.

Events and values are discarded there, so only the state of a test runner in this process counts. Production code
imports ``unittest``, servers inherit environment variables, and Django's in-memory mail backend creates
``mail.outbox`` in any process.
"""

from __future__ import annotations

import sys
import uuid
from typing import Final
from weakref import WeakKeyDictionary

#: An ID for each result object of unittest. Keys can outlast a run in a database file, so the IDs are random.
_run_ids: Final = WeakKeyDictionary[object, uuid.UUID]()
_django_ids: Final[dict[int, tuple[object, uuid.UUID]]] = {}


def running_test(connection: object) -> str | None:
    """Return the ID of the test that uses this SQLite connection, or None if no test is running."""
    return _pytest_test() or _unittest_test() or _django_test(connection)


def is_test_running() -> bool:
    """Return whether pytest, unittest or Django's runner is running a test in this process."""
    return bool(_pytest_test() or _unittest_test())


def _pytest_test() -> str | None:
    """Return the ID that our pytest plugin has given to the test."""
    return getattr(sys.modules.get("pytest_outbox"), "_running_test", None)


def _unittest_test() -> str | None:
    """Return an ID from the result that the runner of unittest or Django passed to `unittest.registerResult`."""
    signals = sys.modules.get("unittest.signals")
    if signals is None:
        return None
    for result in list(signals._results):
        if getattr(result, "_testRunEntered", False):  # true from the suite's first fixture to its last
            run_id = _run_ids.setdefault(result, uuid.uuid4())
            return f"{run_id}:{result.testsRun}"
    return None


def _django_test(connection: object) -> str | None:
    """Return an ID if Django's test environment is set up, and this is its test database.

    This covers data migrations, which precede the first test, and Django's runner with results of another class.
    """
    utils = sys.modules.get("django.test.utils")
    if utils is None or not hasattr(utils._TestState, "saved_data") or not _is_django_test_database(connection):
        return None
    from django.core import mail

    # Django gives each test a new list. Keeping the lists prevents the reuse of their addresses.
    mailbox = getattr(mail, "outbox", None)
    _, test_id = _django_ids.setdefault(id(mailbox), (mailbox, uuid.uuid4()))
    return str(test_id)


def _is_django_test_database(connection: object) -> bool:
    from django.db import connections

    for django in connections.all(initialized_only=True):
        if django.connection is connection:
            test_name = django.creation._get_test_db_name()  # type: ignore[attr-defined]  # private
            return bool(django.settings_dict["NAME"] == test_name)
    return False
