"""The entry point of the web server and of `consumer run`."""

import os

from sqlalchemy import make_url

from examples.flask.app import create_app, loyalty

__all__ = ["app", "loyalty"]

app = create_app(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg"))
