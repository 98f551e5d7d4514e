"""Run the snippets of the two pages about context, and the middleware of each framework guide in a real application."""

from __future__ import annotations

import asyncio
import runpy
import shlex
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import django
import httpx
import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import Engine, text

from outbox import Event, EventType, context, record
from outbox.embedded.system import random_free_port
from tests.support.snippets import ROOT, blocks, shown
from tests.support.terminal import run, terminal, wait_for_startup
from tests.support.waiting import eventually

PAGE = "docs/how-to/context.md"
#: Each thread of a WSGI server serves several requests, so that a value that leaks from one to the next would show.
THREADS = 4
REQUESTS = 6 * THREADS
STAGES = ("handler", "follow-up", "task")
#: Request IDs that the middleware must replace. `bind` would refuse the first two.
INVALID_IDS = [b"x" * 2000, b"tab\there", "é".encode(), b"two words", b""]


@pytest.mark.long
def test_example_passes_its_values_to_the_task_and_the_wrapper(
    outbox_engine: Engine,
    outbox_run: Callable[..., Counter[str]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("DATABASE_URL", outbox_engine.url.render_as_string(hide_password=False))
    file = tmp_path / "shop.py"
    file.write_text(shown(PAGE, "example") + shown(PAGE, "around"))
    shop = runpy.run_path(str(file), run_name="__main__")
    settings = []

    @shop["billing"].on(EventType("orders", "probe", dict))
    def read_setting(event, session):
        settings.append(session.scalar(text("SELECT current_setting('app.tenant')")))

    for tenant in ("globex", None):
        with context.bind(tenant=tenant), outbox_engine.begin() as connection:
            record(connection, Event(topic="orders", type="probe", payload={}))
    try:
        assert outbox_run(shop["billing"]) == {"applied": 3}
        assert outbox_run(shop["mailer"]) == {"applied": 1}
    finally:
        shop["SessionLocal"].kw["bind"].dispose()
    assert capsys.readouterr().out == shown(PAGE, "output")
    assert settings == ["globex", ""]


def test_thread_receives_a_copy_of_the_context() -> None:
    names: dict[str, object] = {}
    exec(shown("docs/reference/context.md", "thread"), names)  # noqa: S102  # our own page
    assert names["tenant"] == "acme"


def test_django_task_selects_the_bound_tenant() -> None:
    calls: list[object] = []
    names = {
        "task": lambda function: function,
        "tenant": lambda schema: nullcontext(calls.append(schema)),
        "create_invoice": calls.append,
    }
    exec(shown("docs/reference/django.md", "bound-tenant"), names)  # noqa: S102  # our own page
    with context.bind(tenant="acme"):
        names["invoice"](7)
    with pytest.raises(LookupError):
        names["invoice"](8)
    assert calls == ["acme", 7]


# --- the framework guides ------------------------------------------------------------------------------------------

#: Added to each guide's project. The guide's event reaches a second consumer, which records a follow-up event, whose
#: handler enqueues a task. Each stage stores the context that it sees.
PROBES = """
import os

import psycopg

from consumer import Consumer
from outbox import Event, EventType, context, record

probe = Consumer("probe", topics=["orders", "followups"])
probe_tasks = Consumer("probetasks", queues=["probes"])


def store(connection, stage, order_id):
    values = [stage, order_id, context.get("tenant"), context.get("correlationid")]
    connection.execute("INSERT INTO seen VALUES (%s, %s, %s, %s)", values)


@probe.on(PLACED, raw=True)
def handle(event, connection):
    store(connection, "handler", event.payload.order_id)
    record(connection, Event(topic="followups", type="followed", payload=event.payload.order_id))


@probe.on("followed", raw=True)
def follow(event, connection):
    store(connection, "follow-up", event.payload)
    finish.enqueue(connection, event.payload)


@probe_tasks.task
def finish(order_id: int):
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        store(connection, "task", order_id)
"""

#: In these stand-ins for authentication, a user's token is also the name of the user's tenant.
FASTAPI_AUTHENTICATION = """
from fastapi import Header


class User(BaseModel):
    tenant_id: str | None


def current_user(authorization: Annotated[str | None, Header()] = None) -> User:
    return User(tenant_id=authorization)
"""
FASTAPI_ROUTE = 'app.post("/tenant-orders", status_code=201, dependencies=[Depends(bind_tenant)])(place_order)\n'

FLASK_AUTHENTICATION = """
from types import SimpleNamespace


def current_user():
    if "Authorization" in request.headers:
        return SimpleNamespace(tenant_id=request.headers["Authorization"])
"""

DJANGO_SITE = """
import json

from django.contrib.auth.middleware import AuthenticationMiddleware
from django.contrib.auth.models import User
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from shop.services import place_order


class TokenMiddleware(AuthenticationMiddleware):
    def process_request(self, request):
        super().process_request(request)
        if "Authorization" in request.headers:
            request.user = User()
            request.user.tenant_id = request.headers["Authorization"]


@csrf_exempt
def order(request):
    return JsonResponse({"id": place_order(**json.loads(request.body)).pk}, status=201)


urlpatterns = [path("orders", order)]
"""
DJANGO_SETTINGS = """
INSTALLED_APPS += ["shop"] + ["django_tasks"] * {needs_backport}
DATABASES["default"] = {database!r}
ROOT_URLCONF = "shop.site"
MIDDLEWARE[MIDDLEWARE.index("django.contrib.auth.middleware.AuthenticationMiddleware")] = "shop.site.TokenMiddleware"
"""
#: Appended to the guide's task, because Django's task API records a call by another path than `finish.enqueue`.
DJANGO_TASK = """    from shop.consumers import connection, store
    store(connection.cursor(), "django task", order_id)
"""


def write_guide(name: str, folder: Path) -> None:
    for block in blocks(ROOT / f"docs/how-to/{name}.md"):
        if block.mark == "file":
            code = block.text.replace("django.tasks", "django_tasks") if django.VERSION < (6,) else block.text
            (folder / block.name).write_text(code)


def append(file: Path, *parts: str) -> None:
    with file.open("a") as opened:
        opened.writelines(parts)


class Site:
    """A guide's project, with its own database and key prefix."""

    def __init__(self, folder: Path, database_url: str, redis_url: str, prefix: str) -> None:
        self.folder = folder
        self.database_url = database_url
        self.redis_url = redis_url
        self.port = random_free_port()
        variables = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
        self._export = f"export {shlex.join(f'{name}={value}' for name, value in variables.items())}\n"

    def run(self, script: str) -> None:
        run(self._export + script, self.folder, forked=True)

    @contextmanager
    def serve(self, web: str, worker: str) -> Iterator[None]:
        web_log = self.folder / "web.log"
        with (
            terminal(f"{self._export}exec {worker}", self.folder, self.folder / "worker.log", forked=True),
            terminal(f"{self._export}exec {web}", self.folder, web_log, forked=True) as server,
        ):
            wait_for_startup(server, web_log, f"http://127.0.0.1:{self.port}")
            yield

    def waitress(self, application: str) -> str:
        return f"waitress-serve --listen 127.0.0.1:{self.port} --threads {THREADS} {application}"


@contextmanager
def fastapi_site(site: Site) -> Iterator[str]:
    page = "docs/how-to/fastapi.md"
    write_guide("fastapi", site.folder)
    append(site.folder / "workers.py", PROBES)
    append(
        site.folder / "main.py", shown(page, "middleware"), FASTAPI_AUTHENTICATION, shown(page, "tenant"), FASTAPI_ROUTE
    )
    site.run("python database.py")
    web = f"uvicorn main:app --host 127.0.0.1 --port {site.port}"
    with site.serve(web, "consumer run workers:probe workers:probe_tasks --relay"):
        yield "/tenant-orders"


@contextmanager
def flask_site(site: Site) -> Iterator[str]:
    page = "docs/how-to/flask.md"
    write_guide("flask", site.folder)
    append(site.folder / "shop.py", FLASK_AUTHENTICATION, shown(page, "tenant"), PROBES)
    append(site.folder / "wsgi.py", "from shop import db, probe, probe_tasks\n", shown(page, "middleware"))
    append(site.folder / "tables.py", "from wsgi import app, db; app.app_context().push(); db.create_all()")
    site.run("python tables.py")
    with site.serve(site.waitress("wsgi:app"), "consumer run wsgi:probe wsgi:probe_tasks --relay"):
        yield "/orders"


@contextmanager
def django_site(site: Site) -> Iterator[str]:
    page = "docs/how-to/django.md"
    site.run(shown(page, "project").replace("$ ", ""))
    write_guide("django", site.folder)
    options = conninfo_to_dict(site.database_url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    append(
        site.folder / "config/settings.py",
        DJANGO_SETTINGS.format(database=database, needs_backport=django.VERSION < (6,)),
        shown(page, "settings"),
        shown(page, "psycopg3"),  # other tests need psycopg2
        f"OUTBOX['REDIS_URL'] = {site.redis_url!r}\n",
        shown(page, "middleware"),
    )
    append(site.folder / "shop/site.py", DJANGO_SITE)
    append(site.folder / "shop/tasks.py", DJANGO_TASK)
    probes = PROBES.replace('"followups"])', '"followups"], database="default")')  # required in a Django project
    append(
        site.folder / "shop/consumers.py", "from django.db import connection\nfrom shop.events import PLACED", probes
    )
    site.run(shown(page, "tables").replace("$ ", ""))
    with site.serve(site.waitress("config.wsgi:application"), "python manage.py outbox_worker"):
        yield "/orders"


async def place_orders(url: str, requests: list[dict[str, bytes]]) -> list[int]:
    """Send one order for each set of headers, all at once, and return the orders' IDs."""
    order = {"email": "a@shop.example", "amount_cents": 500}
    async with httpx.AsyncClient(timeout=90, trust_env=False) as client:
        responses = await asyncio.gather(*(client.post(url, json=order, headers=each) for each in requests))
    assert [response.status_code for response in responses] == [201] * len(requests)
    return [response.json()["id"] for response in responses]


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("framework", "stages"),
    [(fastapi_site, STAGES), (flask_site, STAGES), (django_site, (*STAGES, "django task"))],
    ids=["fastapi", "flask", "django"],
)
def test_concurrent_requests_reach_each_stage_with_their_own_values(
    framework: Callable[[Site], AbstractContextManager[str]],
    stages: tuple[str, ...],
    tmp_path: Path,
    database_url: str,
    redis_url: str,
    prefix: str,
) -> None:
    site = Site(tmp_path, database_url, redis_url, prefix)
    values = [(f"tenant{number}", f"request-{number}") for number in range(REQUESTS)]
    authenticated = [{"Authorization": tenant.encode(), "X-Request-ID": id.encode()} for tenant, id in values]
    anonymous = [{"X-Tenant": b"forged"}, *({"X-Request-ID": id} for id in INVALID_IDS)]

    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE seen (stage text, order_id int, tenant text, correlationid text)")
        with framework(site) as path:
            url = f"http://127.0.0.1:{site.port}{path}"
            orders = asyncio.run(place_orders(url, authenticated))
            anonymous_orders = asyncio.run(place_orders(url, anonymous))
            calls = len(stages) * (len(orders) + len(anonymous_orders))
            eventually(lambda: connection.execute("SELECT FROM seen").rowcount >= calls, 180, poll_seconds=0.2)
        seen = {(stage, order): (tenant, id) for stage, order, tenant, id in connection.execute("TABLE seen")}

    for stage in stages:
        assert [seen[stage, order] for order in orders] == values
    for order in anonymous_orders:
        ((tenant, generated_id),) = {seen[stage, order] for stage in stages}
        assert (tenant, uuid.UUID(generated_id).version) == (None, 4)
