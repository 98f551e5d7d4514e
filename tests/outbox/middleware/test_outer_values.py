"""Values that are current when a request reaches the middleware: an outer application's, a test's or a leaked one."""

import asyncio
import contextvars
import io
import json
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import a2wsgi
import flask
import httpx
import pytest
from asgiref.wsgi import WsgiToAsgi
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import JsonResponse
from django.test import AsyncClient, Client
from django.urls import re_path
from django.utils.functional import empty
from fastapi import FastAPI, Request
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.testclient import TestClient
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

from outbox import SettingsError, context
from outbox.envelope.context import current_context
from outbox.middleware import ASGIMiddleware, WSGIMiddleware

with warnings.catch_warnings(action="ignore"):  # deprecated, but FastAPI applications still use it
    from starlette.middleware.wsgi import WSGIMiddleware as StarletteAdapter

OURS = "outbox.middleware.DjangoMiddleware"
URL = "http://testserver/"
urlpatterns = [re_path("", lambda request: JsonResponse(current_context()))]


@pytest.fixture(autouse=True)
def django_settings():
    """The settings are unloaded afterwards, or later consumers would use them."""
    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["testserver"],
        MIDDLEWARE=["django.middleware.security.SecurityMiddleware", OURS],
    )
    yield
    settings._wrapped = empty


@pytest.fixture
def outside_tests(monkeypatch):
    monkeypatch.setattr("pytest_outbox._running_test", None)


def fastapi_site():
    app = FastAPI()
    app.get("/")(current_context)
    app.add_middleware(ASGIMiddleware)
    app.add_middleware(GZipMiddleware)
    return app


def flask_site():
    app = flask.Flask(__name__)
    app.get("/")(current_context)
    app.wsgi_app = ProxyFix(WSGIMiddleware(app.wsgi_app))
    return app


async def get_async(app, path=""):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        return (await client.get(URL + path)).json()


def get_asgi(app, path=""):
    return asyncio.run(get_async(app, path))


def get_wsgi(app, path=""):
    with httpx.Client(transport=httpx.WSGITransport(app)) as client:
        return client.get(URL + path).json()


# --- mounted applications ------------------------------------------------------------------------------------------

MOUNTS = {
    "flask-starlette": lambda: StarletteAdapter(flask_site()),
    "flask-a2wsgi": lambda: a2wsgi.WSGIMiddleware(flask_site()),
    "flask-asgiref": lambda: WsgiToAsgi(flask_site()),
    "django-starlette": lambda: StarletteAdapter(WSGIHandler()),
    "django-a2wsgi": lambda: a2wsgi.WSGIMiddleware(WSGIHandler()),
    "django-asgi": ASGIHandler,
    "fastapi": fastapi_site,
}


@pytest.mark.parametrize("mounted", MOUNTS)
def test_site_that_is_mounted_in_fastapi_keeps_the_values(mounted):
    app = FastAPI()
    app.mount("/site", MOUNTS[mounted]())

    @app.middleware("http")
    async def authenticate(request, call_next):
        context.bind_request(tenant="acme", correlationid="outer")
        with context.bind(user=7):
            return await call_next(request)

    app.add_middleware(ASGIMiddleware)
    assert get_asgi(app, "site/") == {"tenant": "acme", "correlationid": "outer", "user": "7"}


@pytest.mark.parametrize("site", [flask_site, WSGIHandler, lambda: a2wsgi.ASGIMiddleware(fastapi_site())])
def test_site_that_is_mounted_in_a_wsgi_application_keeps_the_values(site):
    dispatcher = DispatcherMiddleware(None, {"/site": site()})

    def authenticate(environ, start_response):
        context.bind_request(tenant="acme", correlationid="outer")
        return dispatcher(environ, start_response)

    assert get_wsgi(WSGIMiddleware(authenticate), "site/") == {"tenant": "acme", "correlationid": "outer"}


# --- a middleware outside the library's ----------------------------------------------------------------------------


@pytest.mark.parametrize("mounted", MOUNTS)
def test_outer_application_that_binds_without_the_middleware_is_refused(mounted, outside_tests):
    settings.DEBUG_PROPAGATE_EXCEPTIONS = True
    app = FastAPI()
    app.mount("/site", MOUNTS[mounted]())

    @app.middleware("http")
    async def authenticate(request, call_next):
        with context.bind(tenant="acme"):
            return await call_next(request)

    with pytest.raises(SettingsError, match="outermost"):
        get_asgi(app, "site/")


def test_fastapi_middleware_that_is_added_later_is_refused():
    app = fastapi_site()

    @app.middleware("http")
    async def authenticate(request, call_next):
        with context.bind(tenant=request.headers.get("Authorization")):
            return await call_next(request)

    client = TestClient(app)
    with pytest.raises(SettingsError, match="has bound tenant"):
        client.get("/", headers={"Authorization": "acme"})
    assert list(client.get("/").json()) == ["correlationid"]


def test_outer_wsgi_middleware_is_refused(outside_tests):
    def authenticate(environ, start_response):
        with context.bind(tenant="acme"):
            return flask_site()({**environ, "user": 7}, start_response)

    with pytest.raises(SettingsError, match="outermost"):
        get_wsgi(authenticate)


def test_outer_asgi_middleware_is_refused(outside_tests):
    @asynccontextmanager
    async def as_tenant():
        with context.bind(tenant="acme"):
            yield

    async def authenticate(scope, receive, send):
        async with as_tenant():
            await fastapi_site()({**scope, "user": 7}, receive, send)

    with pytest.raises(SettingsError, match="outermost"):
        get_asgi(authenticate)


def django_authentication(get_response):
    def middleware(request):
        with context.bind(tenant="acme"):
            return get_response(request)

    return middleware


@pytest.mark.parametrize("get", [lambda: Client().get("/"), lambda: asyncio.run(AsyncClient().get("/"))])
def test_django_middleware_is_refused_only_before_the_librarys(get, outside_tests):
    settings.MIDDLEWARE = [OURS, f"{__name__}.django_authentication"]
    assert get().json()["tenant"] == "acme"
    settings.DEBUG_PROPAGATE_EXCEPTIONS = True
    settings.MIDDLEWARE.reverse()
    with pytest.raises(SettingsError, match="outermost"):
        get()


# --- the nearest correct programs ----------------------------------------------------------------------------------

CLIENTS = {
    "starlette": lambda: TestClient(fastapi_site()).get("/").json(),
    "httpx-asgi": lambda: get_asgi(fastapi_site()),
    "httpx-wsgi": lambda: get_wsgi(flask_site()),
    "flask": lambda: flask_site().test_client().get("/").json,
    "django": lambda: Client().get("/").json(),
    "django-async": lambda: asyncio.run(AsyncClient().get("/")).json(),
    "mounted": lambda: get_asgi(MOUNTS["flask-starlette"]()),
}


@pytest.mark.parametrize("client", CLIENTS)
def test_test_can_bind_around_its_client(client):
    with context.bind(tenant="acme"):
        assert list(CLIENTS[client]()) == ["correlationid"]


def test_async_test_can_bind_around_a_client_in_its_own_task():
    async def test():
        with context.bind(tenant="acme"):
            return await get_async(fastapi_site())

    assert list(asyncio.run(test())) == ["correlationid"]


@pytest.mark.parametrize("client", ["starlette", "flask", "django"])
def test_thread_of_a_test_can_bind_around_its_client(client):
    def get():
        with context.bind(tenant="acme"):
            return CLIENTS[client]()

    with ThreadPoolExecutor() as pool:
        assert list(pool.submit(get).result()) == ["correlationid"]


def test_outer_middleware_can_bind_for_its_own_work(outside_tests):
    def audit(environ, start_response):
        with context.bind(tenant="acme"):
            copied = contextvars.copy_context()
        return copied.run(flask_site(), environ, start_response)

    assert list(get_wsgi(audit)) == ["correlationid"]


def test_view_that_calls_an_asgi_application_starts_another_request(outside_tests):
    app = FastAPI()
    app.add_middleware(ASGIMiddleware)

    @app.get("/")
    async def gateway(request: Request):
        context.bind_request(tenant="acme")
        with context.bind(user=7):
            return await get_async(fastapi_site())

    assert list(get_asgi(app)) == ["correlationid"]


# --- values of an earlier request ----------------------------------------------------------------------------------


@pytest.mark.parametrize("mounted", MOUNTS)
def test_wsgi_request_that_reached_the_server_is_not_continued(mounted):
    """An adapter can read the body in the request's context, in which uvicorn then starts the next request."""
    seen = []

    def earlier(environ, start_response):
        context.bind_request(tenant="acme")
        seen.append(get_asgi(MOUNTS[mounted]()))
        return []

    WSGIMiddleware(earlier)({"wsgi.input": io.BytesIO()}, None)
    assert list(seen[0]) == ["correlationid"]


def test_request_that_is_passed_in_twice_gains_no_leaked_values():
    app = WSGIMiddleware(lambda *_: [json.dumps(current_context())])
    environ = {}
    with context.bind(tenant="earlier"):
        assert "earlier" not in app(environ, None)[0] + app(environ, None)[0]
