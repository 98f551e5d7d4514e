"""Steps that several tests of a deployment share."""

import secrets
from urllib.parse import urlsplit

from outbox.transport.copies import Differences


def fill_follow_and_repair(services, **options):
    """Check all that a copy does, with a running relay and a source that has the rows of `Services.create`."""
    services.worker(**options)
    assert services.until_compared().differences == Differences(missing=3)
    services.catalog.execute("""
        INSERT INTO products SELECT generate_series(4, 20);
        UPDATE products SET cents = 0 WHERE id = 1;
        DELETE FROM products WHERE id = 2
    """)
    services.until_equal()
    services.store.execute("""
        DELETE FROM prices WHERE id = 1; UPDATE prices SET cents = 0 WHERE id = 3; INSERT INTO prices VALUES (2)
    """)
    assert services.resync(**options) == Differences(missing=1, extra=1, different=1)
    assert not services.differing()


def new_database(admin, name):
    """Create a database on the server of a connection, and return its URL."""
    admin.execute(f"CREATE DATABASE {name}")
    return urlsplit(admin.url)._replace(path=f"/{name}").geturl()


def log_in(database, role):
    """Create a login that has only this role, and return its URL."""
    name = f"login_{secrets.token_hex(4)}"
    database.execute(f"CREATE ROLE {name} LOGIN PASSWORD 'secret' IN ROLE {role}")
    url = urlsplit(database.url)
    return url._replace(netloc=f"{name}:secret@{url.hostname}:{url.port}").geturl()
