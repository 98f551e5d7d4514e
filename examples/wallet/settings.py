"""A service's settings, read from its environment."""

import os
from pathlib import Path

from sqlalchemy import URL, make_url


def database_url() -> URL:
    """Return the URL in DATABASE_URL, or in the mounted secret that DATABASE_URL_FILE names."""
    if secret := os.environ.get("DATABASE_URL_FILE"):
        url = Path(secret).read_text().strip()
    else:
        url = os.environ["DATABASE_URL"]
    return make_url(url).set(drivername="postgresql+psycopg")  # SQLAlchemy 2.0 defaults to psycopg2
