"""The three middlewares and `context.bind_request`, without a server."""

import asyncio
import gc
import io
import sys
import uuid
from contextlib import asynccontextmanager
from wsgiref.util import FileWrapper

import flask
import pytest
import uvloop
from django.conf import settings
from django.http import FileResponse, HttpRequest, HttpResponse, StreamingHttpResponse
from django.utils.functional import empty
from fastapi import Depends, FastAPI, WebSocket
from fastapi.testclient import TestClient

from outbox import InvalidEvent, SettingsError, context
from outbox.envelope.context import RestoredContext, _note_collection, current_context
from outbox.middleware import ASGIMiddleware, DjangoMiddleware, WSGIMiddleware


@pytest.fixture(autouse=True)
def django_settings():
    """The settings are unloaded afterwards, or later consumers would use them."""
    settings.configure()
    yield
    settings._wrapped = empty


def tenant():
    return str(context.get("tenant")).encode()


def authenticate():
    context.bind_request(tenant="acme")


def in_request(function, **environ):
    """Return the function's result, from a WSGI request."""
    (result,) = WSGIMiddleware(lambda *_: [function()])(environ, None)
    return result


def through_wsgi(body):
    def app(environ, start_response):
        authenticate()
        if hasattr(body, "read"):
            return FileWrapper(body)
        return body

    return WSGIMiddleware(app)({"wsgi.file_wrapper": FileWrapper}, None)


def through_django(body):
    def view(request):
        authenticate()
        if hasattr(body, "read"):
            return FileResponse(body)
        return StreamingHttpResponse(body)

    return DjangoMiddleware(view)(HttpRequest())


def test_request_starts_with_only_its_id():
    with context.bind(tenant="earlier"):
        assert in_request(current_context, HTTP_X_REQUEST_ID="req-1") == {"correlationid": "req-1"}
        assert current_context() == {"tenant": "earlier"}


@pytest.mark.parametrize("request_id", ["", "x" * 65, "a\n", "é", "two words"])
def test_invalid_request_id_is_replaced(request_id):
    assert uuid.UUID(in_request(current_context, HTTP_X_REQUEST_ID=request_id)["correlationid"]).version == 4


def test_block_overrides_the_request_and_does_not_hide_later_values():
    def view():
        with context.bind(user=7):
            authenticate()
            with context.bind(tenant="globex", correlationid=None):
                inner = current_context()
            return inner, tenant()

    assert in_request(view) == ({"user": "7", "tenant": "globex"}, b"acme")


def test_request_has_one_value_for_each_name_except_its_id():
    def view():
        context.bind_request(tenant=None, correlationid=None)
        context.bind_request(tenant=7, correlationid="own")
        context.bind_request(tenant="7")
        for other in ("globex", None):
            with pytest.raises(SettingsError, match="already has"):
                context.bind_request(tenant=other)
        with pytest.raises(InvalidEvent):
            context.bind_request(tenant_id=7)
        return current_context()

    assert in_request(view) == {"tenant": "7", "correlationid": "own"}


def test_bind_request_needs_a_request_unless_the_values_are_bound():
    with pytest.raises(SettingsError, match="outbox.middleware"):
        authenticate()
    with context.bind(tenant="acme"):
        authenticate()


def test_eager_task_is_not_part_of_the_request():
    def view():
        authenticate()
        with RestoredContext({}):
            return current_context()

    assert in_request(view) == {}


@pytest.mark.parametrize("serve", [through_wsgi, through_django])
def test_stream_has_the_context_only_while_it_runs(serve):
    closed_with = []

    def chunks():
        try:
            with context.bind(tenant="globex"):
                yield tenant()
                yield tenant()
            yield tenant()
        finally:
            closed_with.append(tenant())

    response = serve(chunks())
    body = iter(response)
    assert [(next(body), current_context()) for _ in range(3)] == [(b"globex", {}), (b"globex", {}), (b"acme", {})]
    response.close()
    assert (closed_with, current_context()) == ([b"acme"], {})


@pytest.mark.parametrize("serve", [through_wsgi, through_django])
def test_file_without_a_descriptor_is_read_in_the_context(serve):
    class Export(io.RawIOBase):
        def read(self, size):
            return tenant()

    response = serve(Export())
    assert next(iter(response)) == b"acme"
    assert getattr(response, "file_to_stream", None) is None


def test_server_can_use_sendfile():
    with open(__file__, "rb") as file:
        assert through_wsgi(file).filelike is file
        assert through_django(file).file_to_stream is file


def test_abandoned_async_stream_of_django_ends_in_its_own_context():
    async def serve():
        closed_with = asyncio.Future()

        async def chunks():
            try:
                yield tenant()
            finally:
                closed_with.set_result(tenant())

        async def view(request):
            authenticate()
            return StreamingHttpResponse(chunks())

        response = await DjangoMiddleware(view)(HttpRequest())
        first = await anext(aiter(response))
        with context.bind(tenant="globex"):
            await asyncio.to_thread(response.close)
            return first, await asyncio.wait_for(closed_with, 30)

    assert asyncio.run(serve()) == (b"acme", b"acme")


def test_task_keeps_the_values_after_its_request_and_the_server_never_has_them():
    tasks = []
    server_saw = []

    async def server(*message):
        server_saw.append(current_context())

    async def later():
        return tenant()

    async def app(scope, receive, send):
        authenticate()
        await receive()
        await send({})
        tasks.append(asyncio.create_task(later()))
        raise LookupError

    async def serve():
        with pytest.raises(LookupError):
            await ASGIMiddleware(app)({"type": "http", "headers": []}, server, server)
        return current_context(), await tasks[0]

    assert asyncio.run(serve()) == ({}, b"acme")
    assert server_saw == [{}, {}]


@pytest.mark.long
def test_websocket_is_a_request_and_the_lifespan_is_not():
    @asynccontextmanager
    async def lifespan(app):
        yield {"at_start": current_context()}

    app = FastAPI(lifespan=lifespan, dependencies=[Depends(authenticate)])
    app.add_middleware(ASGIMiddleware)

    @app.websocket("/")
    async def report(socket: WebSocket):
        await socket.accept()
        await socket.send_json([socket.state.at_start, current_context()])

    with TestClient(app) as client, client.websocket_connect("/", headers={"X-Request-ID": "req-1"}) as socket:
        assert socket.receive_json() == [{}, {"correlationid": "req-1", "tenant": "acme"}]


@pytest.mark.long
def test_mounted_applications_continue_the_request():
    import a2wsgi

    outer_values = []
    inner_asgi = FastAPI()
    inner_asgi.get("/")(current_context)
    inner_wsgi = flask.Flask(__name__)
    inner_wsgi.get("/")(current_context)
    app = FastAPI()
    app.mount("/asgi", ASGIMiddleware(inner_asgi))
    app.mount("/wsgi", a2wsgi.WSGIMiddleware(WSGIMiddleware(inner_wsgi)))

    @app.middleware("http")
    async def bind_tenant(request, call_next):
        authenticate()
        outer_values.append(current_context())
        return await call_next(request)

    app.add_middleware(ASGIMiddleware)
    client = TestClient(app)
    assert [client.get(path).json() for path in ("/asgi/", "/wsgi/")] == outer_values
    assert [values["tenant"] for values in outer_values] == ["acme", "acme"]


def test_generator_that_is_collected_during_another_request_does_not_see_its_tenant():
    """Starlette leaves a response's generator to the garbage collector if the client disconnects."""
    seen = []

    def export():
        try:
            yield b"row"
        finally:
            seen.append(context.get("tenant"))
            with context.bind(tenant="acme"):
                seen.append(current_context())

    app = FastAPI()
    app.add_middleware(ASGIMiddleware)

    @app.get("/")
    async def other_request():
        context.bind_request(tenant="globex")
        cycle = [export()]
        next(cycle[0])
        cycle.append(cycle)
        del cycle
        gc.collect()
        return context.get("tenant")

    assert TestClient(app).get("/").json() == "globex"
    assert seen == [None, {"tenant": "acme"}]


async def asgi_request(view):
    await ASGIMiddleware(lambda *_: view())({"type": "http", "headers": []}, None, None)


async def django_request(view):
    async def get_response(request):
        await view()
        return HttpResponse()

    await DjangoMiddleware(get_response)(HttpRequest())


@pytest.fixture
def no_automatic_collection():
    """Keep new objects in the youngest generation, which is cheap to collect."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_automatic_collection")
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("serve", [asgi_request, django_request])
@pytest.mark.parametrize(("ends", "expected"), [("dropped", "acme"), ("collected", None), ("in a thread", None)])
def test_abandoned_async_generator_never_has_another_requests_tenant(new_loop, serve, ends, expected):
    async def main():
        closed_with = asyncio.Future()

        async def export():
            try:
                yield b"row"
            finally:
                await asyncio.sleep(0)
                closed_with.set_result(context.get("tenant"))

        async def abandon():
            authenticate()
            references = [export()]
            await anext(references[0])
            if ends != "dropped":
                references.append(references)

        async def collect():
            context.bind_request(tenant="globex")
            if ends == "in a thread":
                await asyncio.to_thread(gc.collect, 0)
            else:
                gc.collect(0)
            assert tenant() == b"globex"

        await serve(abandon)
        hooks = sys.get_asyncgen_hooks()
        await serve(collect)
        assert sys.get_asyncgen_hooks() == hooks
        return await asyncio.wait_for(closed_with, 30)

    hooks_before = sys.get_asyncgen_hooks()
    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(main()) == expected
    assert sys.get_asyncgen_hooks() == hooks_before


@pytest.mark.usefixtures("no_automatic_collection")
@pytest.mark.parametrize("serve", [through_wsgi, through_django])
def test_finalizer_does_not_see_the_tenant_of_a_synchronous_request(serve):
    seen = []

    class Garbage:
        def __del__(self):
            seen.append(current_context())

    def chunks():
        garbage = Garbage()
        garbage.cycle = garbage
        del garbage
        gc.collect(0)
        yield tenant()

    gc.callbacks[:] = [callback for callback in gc.callbacks if callback is not _note_collection]
    assert (list(serve(chunks())), seen) == ([b"acme"], [{}])


def test_application_receives_headers_that_can_be_read_only_once():
    headers = [(b"host", b"shop"), (b"x-request-id", b"req-1")]
    seen = []

    async def app(scope, receive, send):
        seen.extend([list(scope["headers"]), context.get("correlationid")])

    asyncio.run(ASGIMiddleware(app)({"type": "http", "headers": iter(headers)}, None, None))
    assert seen == [headers, "req-1"]
