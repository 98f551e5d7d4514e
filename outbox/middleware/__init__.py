"""Middleware that gives each web request its own `outbox.context`.

A request starts with only its ID, as `correlationid`. It keeps its context until its response has been sent, and leaves
none behind.
"""

from outbox.middleware.asgi import ASGIMiddleware
from outbox.middleware.django import DjangoMiddleware
from outbox.middleware.wsgi import WSGIMiddleware

__all__ = ["ASGIMiddleware", "DjangoMiddleware", "WSGIMiddleware"]
