"""The other systems that the site calls. They record each call in the table `effects`."""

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
