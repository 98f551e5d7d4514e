"""The dashboard as the manual deploys it: behind an HTTPS proxy, mounted, and with the generated roles."""

import asyncio
import os
import ssl
import subprocess
import sys
import threading
import uuid
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from urllib.parse import urlsplit

import flask
import psycopg
import pytest
from playwright.sync_api import expect
from sqlalchemy import make_url
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from consumer.cli import app as consumer_cli
from consumer.dashboard import wsgi_app
from consumer.ledger.pauses import list_pauses
from outbox.cli import app as outbox_cli
from outbox.postgres import schema
from outbox.settings import DashboardSettings
from tests.consumer.dashboard.test_actions import CASES, offered, stored
from tests.consumer.dashboard.test_actions import rows as rows
from tests.consumer.dashboard.test_databases import mailer_url as mailer_url
from tests.consumer.dashboard.test_databases import with_schema
from tests.consumer.dashboard.test_job_lists import Mailer
from tests.support import cached_cli
from tests.support.browser import open_page, serve_wsgi
from tests.support.dashboard import TOKEN, client, log_in
from tests.support.dead_letter_commands import DeadLetterCommands
from tests.support.forkserver import Child
from tests.support.forms import messages
from tests.support.paths import ROOT
from tests.support.probing import reserved_port
from tests.support.tls import certificates as certificates

pytestmark = pytest.mark.long

PATIENT = {"timeout": 120_000}  # milliseconds


@contextmanager
def https_proxy(port, certificates):
    """Terminate TLS in front of a local port, and yield the proxy's URL."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificates / "server.crt", certificates / "server.key")
    listening, stopping = Future(), Future()

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def forward(client_reader, client_writer):
        with closing(client_writer), suppress(OSError, asyncio.CancelledError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(client_reader, writer), copy(reader, client_writer))

    async def listen():
        with closing(await asyncio.start_server(forward, "127.0.0.1", 0, ssl=tls)) as server:
            listening.set_result(server.sockets[0].getsockname()[1])
            await asyncio.wrap_future(stopping)

    thread = threading.Thread(target=asyncio.run, args=(listen(),), daemon=True)
    thread.start()
    try:
        yield f"https://127.0.0.1:{listening.result(60)}"
    finally:
        stopping.set_result(None)
        thread.join(60)


def open_with_stopped_clock(page, url):
    """Open a live page, which then refreshes only when `refresh` is called."""
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    page.goto(url)


def refresh(page):
    with page.expect_response(lambda response: "x-refresh" in response.request.headers) as answer:
        page.clock.run_for(2000)
    assert answer.value.status == 200


@pytest.mark.xdist_group("browser")
def test_login_refresh_and_action_work_behind_an_https_proxy(browser, certificates, rows, redis_url, prefix):
    for key in "AAB":
        rows.add_dead_letter(uuid.uuid4(), key=key)
    with ExitStack() as stack:
        port = stack.enter_context(reserved_port())
        url = stack.enter_context(https_proxy(port, certificates)) + "/outbox"
        settings = {"DATABASE_URL": rows.url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
        settings |= {"OUTBOX_DASHBOARD_URL": url, "OUTBOX_DASHBOARD_TOKEN": TOKEN}
        command = [sys.executable, "-m", "outbox", "dashboard", "--port", str(port)]
        server = stack.enter_context(Child(command, cwd=ROOT, env=os.environ | settings, stdout=subprocess.PIPE))
        stack.callback(server.kill)
        assert url.encode() in server.stdout.readline()

        page = stack.enter_context(open_page(browser, url, log_in=False, ignore_https_errors=True))
        page.goto(f"{url}/consumers/")
        page.get_by_label("Token").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        page.wait_for_url(f"{url}/consumers/")
        assert [cookie["secure"] for cookie in page.context.cookies()] == [True]

        open_with_stopped_clock(page, f"{url}/consumers/")
        rows.db.execute("INSERT INTO consumer_pauses (consumer) VALUES ('wallet')")
        refresh(page)
        expect(page.get_by_role("button", name="Resume wallet")).to_be_visible(**PATIENT)

        page.goto(f"{url}/dead/wallet/?key=A")
        page.get_by_role("link", name="Discard all").click()
        page.get_by_role("button", name="Discard 2 dead letters").click()
        assert page.get_by_role("status").text_content() == "2 dead letters discarded."
        assert page.url == f"{url}/dead/wallet/?key=A"
        page.get_by_role("button", name="Log out").click()
        page.wait_for_url(f"{url}/login")
    assert rows.numbers() == [3]


def host_application(settings):
    """Return an application with its own login, and the dashboard under /ops, as in the manual's recipe for Flask."""
    app = flask.Flask(__name__)
    app.secret_key = "a-secret-key-that-only-the-tests-use"

    @app.get("/login/<user>")
    def login(user):
        flask.session.update(user=user, ops_access="write")
        return flask.redirect("/ops/")

    def authorize(environ):
        with app.request_context(environ):
            environ["REMOTE_USER"] = flask.session.get("user", "")
            return flask.session.get("ops_access")

    dashboard = wsgi_app(secret_key=app.secret_key, authorize=authorize, settings=settings)
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/ops": dashboard})
    return app


@pytest.mark.xdist_group("browser")
def test_mounted_dashboard_refreshes_and_resumes_a_consumer_in_another_database(
    browser, certificates, database_url, mailer_url, redis_url, prefix
):
    settings = DashboardSettings(
        database_url=database_url,
        redis_url=redis_url,
        key_prefix=prefix,
        dashboard_consumer_databases=with_schema(mailer_url),
    )
    with ExitStack() as stack:
        database = stack.enter_context(psycopg.connect(mailer_url, autocommit=True))
        direct = stack.enter_context(serve_wsgi(host_application(settings)))
        url = stack.enter_context(https_proxy(urlsplit(direct).port, certificates))
        page = stack.enter_context(open_page(browser, url, log_in=False, ignore_https_errors=True))
        assert page.request.get(f"{url}/ops/").status == 403
        page.goto(f"{url}/login/ops-team")

        open_with_stopped_clock(page, f"{url}/ops/consumers/")
        database.execute("INSERT INTO mail.consumer_pauses (consumer) VALUES ('mailer')")
        refresh(page)
        page.get_by_role("button", name="Resume mailer").click()
        assert page.get_by_role("status").first.text_content() == "Resumed consumer mailer."
        assert page.url == f"{url}/ops/consumers/"
        assert not list_pauses(database, "mail")


@pytest.mark.usefixtures("lasting_caches")
def test_operator_role_may_do_every_action_and_monitor_role_none(own_postgres, redis_url, prefix):
    server = own_postgres()
    with ExitStack() as stack:
        rows = DeadLetterCommands(server.url)
        stack.enter_context(closing(rows.db))
        for branch, cli in (("outbox", outbox_cli), ("consumer", consumer_cli)):
            schema.upgrade(server.url, branch)
            rows.db.execute(cached_cli.invoke(cli, ["roles"]).stdout)
        mailer = Mailer(server.url, redis_url, prefix)
        mailer.stack = stack
        stack.enter_context(closing(mailer.worker))

        def dashboard(role):
            rows.db.execute(f"CREATE ROLE {role}_login LOGIN IN ROLE outbox_{role}")
            url = make_url(server.url).set(username=f"{role}_login").render_as_string(hide_password=False)
            return log_in(client(url, redis_url, key_prefix=prefix))

        monitor, operator = dashboard("monitor"), dashboard("operator")
        for name, case in CASES.items():
            rows.db.execute("TRUNCATE dead_letters, message_failures RESTART IDENTITY")
            case.prepare(rows, mailer)
            before = stored(rows, mailer)
            refusal = offered(monitor, case).send(monitor)
            assert (refusal.status_code, "lacks a required privilege" in refusal.text) == (403, True), name
            assert stored(rows, mailer) == before, name
            assert messages(offered(operator, case).send(operator))[0] == case.message
