"""The application factory."""

from __future__ import annotations

from typing import Any

from flask import Flask
from werkzeug.routing import UnicodeConverter

from consumer.dashboard import consumers, dead_letters, jobs
from consumer.dashboard.actions import bind_actions
from consumer.dashboard.cache import History
from consumer.dashboard.database import ConsumerDatabases, with_connect_timeout
from consumer.dashboard.errors import register_error_pages
from consumer.dashboard.events import register_event_page
from consumer.dashboard.formatting import configure_templates
from consumer.dashboard.idle import IdleConsumers
from consumer.dashboard.login import require_login
from consumer.dashboard.payloads import hides_payloads, withhold_payloads
from consumer.dashboard.security import is_read_only, is_refresh, protect
from consumer.dashboard.sources import Sources, StatusCache
from consumer.dashboard.status import register_status_pages
from outbox.settings import DashboardSettings


class _NameConverter(UnicodeConverter):
    """A name in a path. Servers decode ``%2F``, so ``~``, which no name contains, stands for ``/``."""

    def to_python(self, value: str) -> str:
        return value.replace("~", "/")

    def to_url(self, value: str) -> str:
        return super().to_url(value.replace("/", "~"))


def create_app(
    settings: DashboardSettings,
    token: str,
    consumer_schema: str = "public",
    sources: Sources | None = None,
    history: History | None = None,
) -> Flask:
    """Create the WSGI application of `outbox dashboard`, which has its own login.

    Args:
        token: The login token.
        consumer_schema: Schema of the consumer tables, if they are in the same database.
        sources: Data sources. Defaults to the configured servers.
        history: Initial sparkline data. Empty by default.
    """
    app = Flask(__name__)
    require_login(app, settings, token)
    add_pages(app, settings, consumer_schema, sources, history)
    return app


def add_pages(
    app: Flask,
    settings: DashboardSettings,
    consumer_schema: str,
    sources: Sources | None = None,
    history: History | None = None,
) -> None:
    """Add the pages and their protection to an application that authenticates its requests. Does not connect."""
    sources = sources or Sources.from_settings(with_connect_timeout(settings), consumer_schema)
    cache = StatusCache(sources, history or History())
    databases = ConsumerDatabases(settings, consumer_schema, cache.snapshot)
    idle_consumers = IdleConsumers(cache.snapshot)
    app.extensions["outbox_status"] = cache.snapshot
    app.url_map.converters["default"] = _NameConverter
    configure_templates(app)
    protect(app, read_only=settings.dashboard_read_only)
    bind_actions(app)
    withhold_payloads(app, from_everyone=settings.dashboard_hide_payloads)
    register_error_pages(app)
    register_status_pages(app, cache, databases)
    register_event_page(app, sources, cache, databases)
    app.register_blueprint(dead_letters.create_blueprint(databases, idle_consumers))
    app.register_blueprint(consumers.create_blueprint(databases, cache.snapshot, cache.workers, idle_consumers))
    app.register_blueprint(jobs.create_blueprint(databases, cache.snapshot, idle_consumers))

    @app.context_processor
    def template_context() -> dict[str, Any]:
        snapshot = cache.snapshot.cached
        name = snapshot.found.status.outbox if snapshot else settings.name
        return {
            "read_only": is_read_only(),
            "hides_payloads": hides_payloads(),
            "is_refresh": is_refresh(),
            "outbox_name": name,
        }
