"""The dashboard as the manual deploys it: behind an HTTPS proxy, and with the generated roles."""

import asyncio
import os
import ssl
import subprocess
import sys
import threading
import uuid
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from sqlalchemy import make_url

from consumer.cli import app as consumer_cli
from outbox.cli import app as outbox_cli
from outbox.postgres import schema
from tests.consumer.dashboard.test_actions import CASES, offered, stored
from tests.consumer.dashboard.test_actions import rows as rows
from tests.consumer.dashboard.test_job_lists import Mailer
from tests.support import cached_cli
from tests.support.browser import browser as browser
from tests.support.browser import open_page
from tests.support.dashboard import TOKEN, client, log_in
from tests.support.dead_letter_commands import DeadLetterCommands
from tests.support.forkserver import Child
from tests.support.forms import messages
from tests.support.paths import ROOT
from tests.support.probing import reserved_port
from tests.support.tls import certificates as certificates

pytestmark = pytest.mark.long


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


@pytest.mark.xdist_group("browser")
def test_actions_work_behind_an_https_proxy(browser, certificates, rows, redis_url, prefix):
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

        page = stack.enter_context(open_page(browser, url, ignore_https_errors=True))
        assert [cookie["secure"] for cookie in page.context.cookies()] == [True]
        page.goto(f"{url}/dead/wallet/?key=A")
        page.get_by_role("link", name="Discard all").click()
        page.get_by_role("button", name="Discard 2 dead letters").click()
        assert page.get_by_role("status").text_content() == "2 dead letters discarded."
        assert page.url == f"{url}/dead/wallet/?key=A"
        page.get_by_role("button", name="Log out").click()
        page.wait_for_url(f"{url}/login")
    assert rows.numbers() == [3]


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
