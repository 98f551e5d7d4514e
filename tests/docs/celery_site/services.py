"""The other systems that the site calls. They record each call in the table `effects`."""

from types import SimpleNamespace

from django.db import connection


def note(*words):
    """Record a call, and return how often it has been made."""
    key = " ".join(map(str, words))
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effects VALUES (%s)", [key])
        cursor.execute("SELECT count(*) FROM effects WHERE key = %s", [key])
        return cursor.fetchone()[0]


def post(url, idempotency_key, retries):
    note("post", url, idempotency_key, retries)
    if url == "invalid":
        raise ValueError(url)
    if url == "down" or retries == 0:
        raise ConnectionError(url)


def request_label(parcel_id):
    is_ready = note("request", parcel_id) > 1 and parcel_id != "lost"
    return SimpleNamespace(parcel_id=parcel_id, retry_after=0 if is_ready else 0.05)


def print_label(reply):
    note("label", reply.parcel_id)


def set_status(import_id, status):
    note("import", import_id, status)
