"""Passwords never appear in output, HTTP responses or stored errors."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import psycopg
import pytest
import redis

from outbox import Job, record
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema as schemas
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.probing import http_request, reserved_port
from tests.support.stream_harness import event
from tests.support.waiting import eventually

PASSWORD, ENCODED = "S3cr3t!%@", "S3cr3t!%25%40"


def run_command(
    command: Sequence[str],
    environment: dict[str, str],
    tmp_path: Path,
    until: str,
    stop: bool,
    handlers: str = "from consumer import Consumer\nwallet = Consumer('wallet', topics=['accounts'])\n",
) -> tuple[int, str, str]:
    """Run a command to its end or, with `stop`, until it prints `until`.

    Returns:
        The exit code, the output, and the process's command line and HTTP responses.
    """
    tmp_path.mkdir()
    (tmp_path / "shop.py").write_text(handlers)
    output = tmp_path / "output"
    settings = ("CONSUMER_", "OUTBOX_", "DATABASE_URL", "REDIS_URL")
    clean = {n: v for n, v in os.environ.items() if not n.startswith(settings)}
    with reserved_port() as port, output.open("wb") as sink, ExitStack() as cleanup:
        defaults = {
            f"{side}_{name}": value
            for side in ("CONSUMER", "OUTBOX")
            for name, value in (
                ("BACKOFF_MAX_SECONDS", "0.2"),
                ("REDIS_TIMEOUT_SECONDS", "20"),
                ("HTTP_PORT", str(port)),
            )
        }
        process = forkserver.Child(
            [sys.executable, "-m", *command],
            env=clean | defaults | environment | {"PYTHONPATH": f"{ROOT}:{tmp_path}"},
            cwd=tmp_path,
            stdout=sink,
            stderr=sink,
        )
        cleanup.callback(process.kill)
        eventually(lambda: process.poll() is not None or (stop and until in output.read_text()))
        shown = Path(f"/proc/{process.pid}/cmdline").read_text() if process.poll() is None else ""
        if stop:
            for path in ("/livez", "/readyz", "/metrics"):
                status, body = eventually(partial(http_request, port, path, 10), ignoring=(OSError,))
                assert status in (200, 503)
                shown += body.decode()
            process.send_signal(signal.SIGTERM)
        return process.wait(60), output.read_text(), shown


@pytest.fixture
def protected_urls(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> dict[str, str]:
    """Connection URLs of servers that require the password."""
    postgres, valkey = own_postgres(), own_valkey()
    with redis.Redis.from_url(valkey.url) as client:
        client.config_set("requirepass", PASSWORD)
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE ROLE shop SUPERUSER LOGIN PASSWORD '{PASSWORD}'")
        access = postgres.data_dir / "data" / "pg_hba.conf"
        access.write_text("host all shop 127.0.0.1/32 scram-sha-256\n" + access.read_text())
        connection.execute("SELECT pg_reload_conf()")
    urls = {
        "DATABASE_URL": postgres.url.replace("postgres@", f"shop:{ENCODED}@"),
        "REDIS_URL": valkey.url.replace("redis://", f"redis://:{ENCODED}@"),
    }

    def refused() -> bool:
        try:
            psycopg.connect(urls["DATABASE_URL"].replace("S3cr3t", "other")).close()
        except psycopg.OperationalError:
            return True
        return False

    eventually(refused)  # pg_hba.conf has been reloaded
    for branch in ("outbox", "consumer"):
        schemas.upgrade(urls["DATABASE_URL"], branch)  # type: ignore[arg-type]
    return urls


RUN = ("consumer", "run", "shop:wallet", "--log-level", "debug")
RELAY = ("outbox", "relay", "--log-level", "debug")


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A reserved port that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.mark.long
def test_no_command_ever_shows_a_password(protected_urls: dict[str, str], closed_port: int, tmp_path: Path) -> None:
    """Try each connection URL fault with full logging. Commands that retry are stopped once they log it."""

    def wrong(name: str) -> dict[str, str]:
        return protected_urls | {name: protected_urls[name].replace("S3cr3t", "S3cr3tWRONG")}

    def down(name: str) -> dict[str, str]:
        head, _, tail = protected_urls[name].rpartition(":")
        return protected_urls | {name: f"{head}:{closed_port}/{tail.partition('/')[2]}"}

    malformed = protected_urls["REDIS_URL"].replace("127.0.0.1:", "127.0.0.1:x")
    in_tls = protected_urls["REDIS_URL"].replace("redis:", "rediss:")
    short_timeout = {
        f"{side}_REDIS_TIMEOUT_SECONDS": "1" for side in ("CONSUMER", "OUTBOX")
    }  # Redis ignores the handshake
    postgresql_faults = {
        "wrong password of PostgreSQL": (wrong("DATABASE_URL"), "password authentication failed"),
        "PostgreSQL is down": (down("DATABASE_URL"), "Connection refused"),
        "no TLS in PostgreSQL": (
            protected_urls | {"DATABASE_URL": protected_urls["DATABASE_URL"] + "?sslmode=require"},
            "does not support SSL",
        ),
    }
    redis_faults = {
        "wrong password of Redis": (wrong("REDIS_URL"), "invalid username-password pair"),
        "Redis is down": (down("REDIS_URL"), "Connection refused"),
        "no TLS in Redis": (protected_urls | {"REDIS_URL": in_tls} | short_timeout, "retry"),
    }
    not_postgresql = (protected_urls | {"DATABASE_URL": f"postgres//shop:{ENCODED}@h"}, "DATABASE_URL")
    # Command, name, environment, expected output, and result: 1 fails, -1 succeeds, 0 runs until it is stopped.
    cases: list[tuple[Sequence[str], str, dict[str, str], str, int]] = []
    for command, started in ((RUN, "action=consumer_started"), (RELAY, "relay started")):
        cases.append((command, "healthy", protected_urls, started, 0))
        cases += [(command, case, *faulty, 0) for case, faulty in (postgresql_faults | redis_faults).items()]
        cases.append((command, "invalid PostgreSQL URL", *not_postgresql, 1))
        cases.append((command, "invalid Redis URL", protected_urls | {"REDIS_URL": malformed}, "REDIS_URL", 1))
    for doctor in (("outbox", "doctor"), ("consumer", "doctor", "shop:wallet")):
        for case in ("wrong password of PostgreSQL", "PostgreSQL is down", "wrong password of Redis", "Redis is down"):
            cases.append((doctor, case, *(postgresql_faults | redis_faults)[case], 1))
    for words in (("outbox", "status"), ("outbox", "replay", "--yes"), ("consumer", "reconcile", "shop:wallet")):
        cases.append((words, "wrong password", *postgresql_faults["wrong password of PostgreSQL"], 1))
    cases.append((("outbox", "status"), "wrong password of Redis", *redis_faults["wrong password of Redis"], -1))
    for migrate in (("outbox", "migrate"), ("consumer", "migrate")):  # they share all of their code
        cases.append((migrate, "healthy", protected_urls, "are at revision", -1))
        cases.append((migrate, "wrong password", *postgresql_faults["wrong password of PostgreSQL"], 1))
    cases.append((("outbox", "migrate"), "PostgreSQL is down", *postgresql_faults["PostgreSQL is down"], 1))
    cases.append((("outbox", "migrate"), "invalid PostgreSQL URL", *not_postgresql, 1))
    cases.append(((*RUN, "--help"), "help", protected_urls, "--log-level", -1))
    cases.append(((*RELAY, "--help"), "help", protected_urls, "--log-level", -1))
    with psycopg.connect(protected_urls["DATABASE_URL"]) as connection:
        record(connection, event("credited", {"amount": "1.00"}, key="A"))  # so that the relay needs Redis

    def run(number: int) -> tuple[int, str, str]:
        command, _, environment, until, code = cases[number]
        return run_command(command, environment, tmp_path / str(number), until, stop=code == 0)

    with ThreadPoolExecutor(4) as pool:
        for case, (status, output, shown) in zip(cases, pool.map(run, range(len(cases))), strict=True):
            command, name, _, until, code = case
            assert until in output, (command, name, output)
            assert status == max(code, 0), (command, name, output)
            assert "S3cr3t" not in output + shown, (command, name, output)


#: Handlers that leak the URL through an exception, its cause, a thread's traceback and a log record.
LEAKING_HANDLERS = """
import logging, os, sys, threading
from pathlib import Path
from urllib.parse import unquote
from consumer import Consumer, Reject, Retry

url = Path(os.environ["DATABASE_URL_FILE"]).read_text().strip()
password = unquote(url.partition("shop:")[2].partition("@")[0])
wallet = Consumer("wallet", topics=["accounts"], retry=Retry(attempts=1))
clerk = Consumer("clerk", queues=["accounts"], retry=Retry(attempts=1))

def leak(event, session):
    logging.getLogger("mine").info("to %s", url, extra={"url": url, "options": {"password": password}})
    threading.Thread(target=lambda: int(url)).start()
    try:
        raise ConnectionError(f"cannot reach {url}")
    except ConnectionError as error:
        kind = Reject if event.type == "refused" else ValueError
        raise kind(f"with {password!r}, or host=h password={password}") from error

def later(event, session):
    raise PermissionError(url)

for kind in ("failed", "refused"):
    wallet.on(kind)(leak)
    clerk.job(kind)(leak)
wallet.on("later", retry=Retry(first_seconds=600))(later)
if os.environ.get("BROKEN"):
    int(url)
"""


@pytest.mark.long
@pytest.mark.parametrize("form", [pytest.param("text", marks=pytest.mark.extended), "json"])
def test_url_passwords_in_handler_errors_are_redacted(
    protected_urls: dict[str, str], tmp_path: Path, form: str
) -> None:
    """The URLs come from files. Logs, PostgreSQL and Redis are searched for the password."""
    environment = {"CONSUMER_LOG_FORMAT": form, "OUTBOX_LOG_FORMAT": form}
    for name, url in protected_urls.items():
        (tmp_path / name).write_text(f"{url}\n")
        environment[f"{name}_FILE"] = str(tmp_path / name)
    with psycopg.connect(protected_urls["DATABASE_URL"]) as connection:
        for kind in ("failed", "refused", "later"):
            record(connection, event(kind, {"n": 1}))
        record(
            connection,
            Job(queue="accounts", type="failed", payload=1),
            Job(queue="accounts", type="refused", payload=1),
        )
    outputs = []

    def check_command(number: str, *command: str, until: str, code: int = 0, stop: bool = False, **more: str) -> None:
        status, output, shown = run_command(
            command, environment | more, tmp_path / number, until, stop, LEAKING_HANDLERS
        )
        assert until in output, output
        assert status == code, output
        assert form == "text" or "run" not in command or all(map(json.loads, output.splitlines()))
        outputs.append(output + shown)

    with closing(
        Relay(RelaySettings(database_url=protected_urls["DATABASE_URL"], redis_url=protected_urls["REDIS_URL"]))
    ) as relay:
        relay.run_once()
    run = ("consumer", "run", "--log-level", "debug")
    check_command("wallet", *run, "shop:wallet", "--processes", "2", until="PermissionError", stop=True)
    check_command("clerk", *run, "shop:clerk", until="rejected", stop=True)
    check_command("broken", *run, "shop:wallet", until="ValueError", code=1, BROKEN="1")
    for number, command in enumerate((("dead", "list", "wallet"), ("waiting", "wallet"), ("jobs", "list", "accounts"))):
        check_command(str(number), "consumer", *command, until="Error")
    with psycopg.connect(protected_urls["DATABASE_URL"]) as connection:
        outputs += [
            str(row)
            for query in (
                "SELECT to_jsonb(t) FROM public.dead_letters t",
                "SELECT to_jsonb(t) FROM public.message_failures t",
            )
            for row in connection.execute(query).fetchall()
        ]
    with redis.Redis.from_url(protected_urls["REDIS_URL"]) as client:
        jobs = [client.hgetall(key) for key in client.scan_iter(_type="hash")]
    outputs.append(str(jobs))
    found = "\n".join(outputs)
    assert found.count("***") > 20
    assert "S3cr3t" not in found
