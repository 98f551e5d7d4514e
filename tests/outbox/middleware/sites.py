"""One site for each framework, which `test_servers.py` serves, and the consumers of their work.

A user's token is also the name of the user's tenant. Each route does its work at one or more named steps.
"""

import os
from functools import cache
from typing import Annotated

import psycopg
from sqlalchemy import create_engine

from consumer import Consumer
from outbox import Event, context, record
from outbox.middleware import ASGIMiddleware, WSGIMiddleware

handlers = Consumer("handlers", topics=["steps"])
batches = Consumer("batches", topics=["steps"])
tasks = Consumer("tasks", queues=["calls"])
#: For each kind of work, what it found: the request's number, the step, the tenant and the correlation ID.
seen = {"event": [], "batch": [], "task": []}


def see(kind, number, step):
    seen[kind].append((number, step, context.get("tenant"), context.get("correlationid")))


@handlers.on("stepped", raw=True)
def handle(event, connection):
    see("event", *event.payload)


@batches.on_batch("stepped", raw=True)
def handle_batch(events, connection):
    for event in events:  # a batch's context has no correlation ID
        seen["batch"].append((*event.payload, context.get("tenant"), event.headers.get("correlationid")))


@tasks.task
def follow_up(number: int, step: str):
    see("task", number, step)


@cache
def engine():
    return create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(os.environ["DATABASE_URL"]))


def work(number, step):
    with engine().begin() as connection:
        record(connection, Event(topic="steps", type="stepped", payload=[number, step]))
        follow_up.enqueue(connection, number, step)


def chunks(number, *, fails=False):
    yield b"first"
    work(number, "stream")
    if fails:
        raise RuntimeError("the stream fails")
    yield b"last"


async def async_chunks(number, *, fails=False):
    for chunk in chunks(number, fails=fails):
        yield chunk


def fastapi_site():
    from fastapi import BackgroundTasks, Depends, FastAPI, Header, Request
    from fastapi.responses import StreamingResponse

    def authenticate(authorization: Annotated[str | None, Header()] = None):
        if authorization:
            context.bind_request(tenant=authorization)

    app = FastAPI(dependencies=[Depends(authenticate)])

    @app.post("/plain/{number}")
    def plain(number: int, background: BackgroundTasks):
        background.add_task(work, number, "view")

    @app.post("/upload/{number}")
    async def upload(number: int, request: Request):
        await request.body()
        work(number, "view")

    @app.post("/stream/{number}")
    def stream(number: int):
        return StreamingResponse(chunks(number))

    @app.post("/broken-stream/{number}")
    async def broken_stream(number: int):
        return StreamingResponse(async_chunks(number, fails=True))

    @app.post("/fail/{number}")
    async def fail(number: int, request: Request):
        await upload(number, request)
        raise RuntimeError("the view fails")

    app.add_middleware(ASGIMiddleware)

    async def outer_middleware(scope, receive, send):
        if scope["type"] == "http":
            work(int(scope["path"].rpartition("/")[2]), "outside")
        await app(scope, receive, send)

    return outer_middleware


def flask_site():
    from flask import Flask, request, stream_with_context

    app = Flask(__name__)

    @app.before_request
    def authenticate():
        if "Authorization" in request.headers:
            context.bind_request(tenant=request.headers["Authorization"])

    @app.post("/plain/<int:number>")
    def plain(number):
        with app.test_request_context():
            pass
        work(number, "view")
        return ""

    @app.post("/upload/<int:number>")
    def upload(number):
        request.get_data()
        return plain(number)

    @app.post("/stream/<int:number>")
    def stream(number):
        return stream_with_context(chunks(number))

    @app.post("/broken-stream/<int:number>")
    def broken_stream(number):
        return chunks(number, fails=True)

    @app.post("/fail/<int:number>")
    def fail(number):
        upload(number)
        raise RuntimeError("the view fails")

    app.wsgi_app = WSGIMiddleware(app.wsgi_app)

    def outer_middleware(environ, start_response):
        work(int(environ["PATH_INFO"].rpartition("/")[2]), "outside")
        return app(environ, start_response)

    return outer_middleware


def configure_django(stream_chunks):
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.http import HttpResponse, StreamingHttpResponse
    from django.urls import path
    from django.utils.deprecation import MiddlewareMixin

    global Authentication, Outer, urlpatterns

    class Outer(MiddlewareMixin):
        def process_request(self, request):
            work(int(request.path.rpartition("/")[2]), "outside")

    class Authentication(MiddlewareMixin):
        def process_request(self, request):
            if "Authorization" in request.headers:
                context.bind_request(tenant=request.headers["Authorization"])

    async def plain(request, number):
        await sync_to_async(work)(number, "view")
        return HttpResponse()

    def upload(request, number):
        request.read()
        work(number, "view")
        return HttpResponse()

    def stream(request, number):
        return StreamingHttpResponse(stream_chunks(number))

    def broken_stream(request, number):
        return StreamingHttpResponse(stream_chunks(number, fails=True))

    def fail(request, number):
        upload(request, number)
        raise RuntimeError("the view fails")

    views = [plain, upload, stream, broken_stream, fail]
    urlpatterns = [path(f"{view.__name__.replace('_', '-')}/<int:number>", view) for view in views]
    middleware = [f"{__name__}.Outer", "outbox.middleware.DjangoMiddleware", f"{__name__}.Authentication"]
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], MIDDLEWARE=middleware)


def django_wsgi_site():
    from django.core.wsgi import get_wsgi_application

    configure_django(chunks)
    return get_wsgi_application()


def django_asgi_site():
    from django.core.asgi import get_asgi_application

    configure_django(async_chunks)
    return get_asgi_application()
