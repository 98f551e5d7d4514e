"""Flask-SQLAlchemy's ``db`` as the consumer's database. Each handler call has a new app context."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import flask
from flask_sqlalchemy import SQLAlchemy

from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase
from outbox.errors import SettingsError


class FlaskDatabase(EngineDatabase):
    """The default database of the current app or, outside an app context, of the latest ``db.init_app``."""

    def __init__(self, db: SQLAlchemy) -> None:
        apps: list[Any] = list(db._app_engines)
        if not apps:
            raise SettingsError(
                "database: Flask-SQLAlchemy's db has no app at startup; run the consumer from a module that creates "
                "the app and keeps it in a variable: app = create_app()"
            )
        if flask.has_app_context() and flask.current_app in apps:
            self._app = apps[apps.index(flask.current_app)]  # the app itself, since current_app is a proxy
        else:
            self._app = apps[-1]
        with self._app.app_context():
            engine = db.engines.get(None)
        if engine is None:
            raise SettingsError(
                f"database: app {self._app.name!r} has no default database; set SQLALCHEMY_DATABASE_URI"
            )
        super().__init__(db.session, engine)

    def call_context(self) -> AbstractContextManager[object]:
        return self.request()

    def request(self) -> AbstractContextManager[object]:
        context: AbstractContextManager[object] = self._app.app_context()
        return context
