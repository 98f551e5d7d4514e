"""Make the same deposits by direct calls and through the workers, and print each difference on a line.

Each wallet gets two deposits. The first attempt fails after its write, and a reader reads the wallet before each
commit. A direct call runs in one transaction.
"""

import os
import threading
from contextlib import suppress

import addon
import progress
from login import connect

from outbox import Event, record
from tests.support.waiting import eventually

IS_DJANGO = "DJANGO_SETTINGS_MODULE" in os.environ
if IS_DJANGO:
    import django

    django.setup()
    from shop import views
else:
    import views

#: Only detects that work has stopped. The workers may still have deaf connections.
WAIT_SECONDS = 120
#: Limits the wait for what follows a commit: the invalidation of a cache, and the commit hooks.
AFTER_COMMIT_SECONDS = 30
HISTORY = """
    SELECT cents, metadata -> 'deposit'
    FROM shop_walletevent LEFT JOIN pghistory_context ON id = pgh_context_id
    WHERE name = %s ORDER BY pgh_id
"""
connection = connect()


def call_directly(request):
    def call_with_retry():
        try:
            views.deposit(request)
        except progress.MailError:
            views.deposit(request)

    threading.Thread(target=call_with_retry, daemon=True).start()


def send_event(request):
    with connection.transaction():
        record(connection, Event(topic="orders", type="paid", payload=request))


def observe(wallet, start):
    """Make the deposits with `start`, and return what can be seen of them."""
    connection.execute("INSERT INTO shop_wallet (name, cents) VALUES (%s, 0)", [wallet])
    requests = [{"wallet": wallet, "number": number, "cents": 10 * number} for number in (1, 2)]
    seen = {
        "the reads before, during and after each deposit": [read_beside(request, start) for request in requests],
        "the stored balance": stored_balance(wallet),
        "the entries": entries(wallet),
        "the failed attempts": [progress.count(request, "failed") for request in requests],
        "the calls of on_commit callbacks": [progress.count(request, "receipt") for request in requests],
        "the add-on is active": all(progress.count(request, "active") for request in requests),
    }
    if addon.NAME == "pghistory":
        seen["the history"] = connection.execute(HISTORY, [wallet]).fetchall()
    return seen


def read_beside(request, start):
    wallet = request["wallet"]
    before = views.balance(wallet)
    start(request)
    eventually(lambda: progress.count(request, "written"), WAIT_SECONDS, f"the write of {request}")
    during = views.balance(wallet)
    progress.mark(request, "read")
    eventually(lambda: request["cents"] in entries(wallet), WAIT_SECONDS, f"the commit of {request}")
    with suppress(AssertionError):  # the comparison reports what is wrong
        eventually(lambda: has_settled(request), AFTER_COMMIT_SECONDS)
    return before, during, views.balance(wallet)


def has_settled(request):
    if IS_DJANGO and not progress.count(request, "receipt"):
        return False
    return views.balance(request["wallet"]) == stored_balance(request["wallet"])


def stored_balance(wallet):
    return connection.execute("SELECT cents FROM shop_wallet WHERE name = %s", [wallet]).fetchone()[0]


def entries(wallet):
    return sorted(cents for (cents,) in connection.execute("SELECT cents FROM shop_entry WHERE wallet = %s", [wallet]))


def main():
    direct = observe("direct", call_directly)
    # Two runs that are wrong in the same way would agree.
    assert direct["the add-on is active"], direct
    assert direct["the failed attempts"] == [1, 0], direct
    assert direct["the stored balance"] == 30, direct
    assert addon.NAME != "pghistory" or direct["the history"] == [(10, 1), (30, 2)], direct
    for subject, value in observe("worker", send_event).items():
        if value != direct[subject]:
            print(f"{subject}: {value} in a worker, but {direct[subject]} in a direct call")


main()
