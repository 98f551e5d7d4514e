import os
from pathlib import Path

import psycopg


def password():
    """Return the current password. With a token login, the scenario replaces it."""
    return Path("password").read_text()


def connect():
    """Open a connection that bypasses the stack and its cache."""
    address = "host=127.0.0.1 port={DB_PORT} dbname={DB_NAME} user={DB_USER}".format_map(os.environ)
    return psycopg.connect(address, password=password(), autocommit=True, prepare_threshold=None)
