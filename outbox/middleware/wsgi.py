"""The middleware for WSGI applications."""

from __future__ import annotations

from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from outbox.middleware.bodies import Body, has_descriptor
from outbox.middleware.request import start_request


class WSGIMiddleware:
    """Gives each request of a WSGI application its own context.

    In Flask, write `app.wsgi_app = WSGIMiddleware(app.wsgi_app)`.
    """

    def __init__(self, app: WSGIApplication) -> None:
        self.app = app

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        request = start_request(environ, environ.get("HTTP_X_REQUEST_ID", ""))
        body = request.run(self.app, environ, start_response)
        if type(body) is list:
            return body  # the server can compute its length
        if type(body) is environ.get("wsgi.file_wrapper") and has_descriptor(getattr(body, "filelike", None)):
            return body  # the server must recognize its own wrapper
        return Body(body, request)
