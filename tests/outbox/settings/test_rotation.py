"""New connections use the current secret file and password callback."""

from __future__ import annotations

import logging
import pickle
import secrets
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
import redis

from outbox.embedded import ValkeyServer
from outbox.errors import SettingsError, TransportUnavailable
from outbox.postgres import connections
from outbox.settings import RelaySettings, address_from_environment, database_url_from_environment
from outbox.settings.credentials import CredentialSource
from outbox.settings.redis_url import RedisAddress
from outbox.text.redaction import redact
from outbox.transport.redis.connect import connect
from outbox.transport.redis.servers import run_command

UNUSED_REDIS = "redis://127.0.0.1:1"
UNUSED_DATABASE = "postgresql://127.0.0.1:1/d"


@pytest.fixture(autouse=True)
def _no_urls(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DATABASE_URL", "REDIS_URL"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def server(own_valkey: Callable[..., ValkeyServer]) -> ValkeyServer:
    return own_valkey()


@pytest.fixture
def rotate(server: ValkeyServer) -> Iterator[Callable[[str], None]]:
    """Replace the password of the Redis user ``app`` and close its connections."""
    with redis.Redis.from_url(server.url) as admin:

        def replace(password: str) -> None:
            admin.acl_setuser("app", enabled=True, reset_passwords=True, passwords=[f"+{password}"], commands=["+@all"])
            admin.client_kill_filter(user="app")

        yield replace


def token() -> str:
    return "Token-of/the@callback"


def password_sent(url: str) -> str:
    with connections.connect(url, "test") as connection:
        return connection.info.password


def test_postgresql_file_is_read_for_each_connection(
    database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "url"
    file.write_text(psycopg.conninfo.make_conninfo(database_url, password="First-1"))
    monkeypatch.setenv("DATABASE_URL_FILE", str(file))
    settings = pickle.loads(pickle.dumps(RelaySettings(redis_url=UNUSED_REDIS)))  # noqa: S301 - our own data
    url = settings.database_url.get_secret_value()
    assert password_sent(url) == "First-1"
    file.write_text(psycopg.conninfo.make_conninfo(database_url, password="Second-2"))
    assert password_sent(url) == "Second-2"
    assert redact("Second-2") == "***"
    file.write_text("")
    with caplog.at_level(logging.WARNING):
        assert [password_sent(url), password_sent(url)] == ["Second-2"] * 2
    assert [record.__dict__["action"] for record in caplog.records] == ["secret_unreadable"]


def test_postgresql_callback_from_the_environment(database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DATABASE_URL", "OUTBOX_DATABASE_URL"):
        monkeypatch.setenv(name, database_url)
    monkeypatch.setenv("DATABASE_PASSWORD_CALLBACK", f"{__name__}:token")
    assert password_sent(database_url_from_environment()) == token()
    assert password_sent(RelaySettings(redis_url=UNUSED_REDIS).database_url.get_secret_value()) == token()
    other = RelaySettings(database_url=address_from_environment("OUTBOX_DATABASE_URL"), redis_url=UNUSED_REDIS)
    assert password_sent(other.database_url.get_secret_value()) != token(), "the token is for one server"


@pytest.mark.parametrize("callback", ["no_such_module:token", lambda: 1 / 0, lambda: None])
def test_failing_callback_is_an_outage(server: ValkeyServer, callback: object) -> None:
    settings = RelaySettings(
        database_url=UNUSED_DATABASE,
        redis_url=server.url,
        database_password_callback=callback,
        redis_password_callback=callback,
    )
    with pytest.raises(psycopg.OperationalError, match="DATABASE_PASSWORD_CALLBACK"):
        password_sent(settings.database_url.get_secret_value())
    with closing(connect(settings.redis_url.get_secret_value(), timeout_seconds=30)) as client:
        for _ in range(2):  # the connection must not remain open without a login
            with pytest.raises(TransportUnavailable, match="REDIS_PASSWORD_CALLBACK"):
                run_command(client, "", (b"PING",))


def test_malformed_callback_name_is_rejected() -> None:
    with pytest.raises(SettingsError, match="REDIS_PASSWORD_CALLBACK: must name a function"):
        RelaySettings(database_url=UNUSED_DATABASE, redis_url=UNUSED_REDIS, redis_password_callback="a token")


@pytest.mark.parametrize("source", ["file", "callback"])
def test_redis_reconnects_with_the_current_password(
    server: ValkeyServer, rotate: Callable[[str], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    file, passwords = tmp_path / "url", [secrets.token_hex() for _ in range(5)]
    current = passwords[0]
    file.write_text(server.url)
    if source == "file":
        monkeypatch.setenv("REDIS_URL_FILE", str(file))
        settings = RelaySettings(database_url=UNUSED_DATABASE)
    else:
        settings = RelaySettings(
            database_url=UNUSED_DATABASE, redis_url=server.url, redis_password_callback=lambda: ("app", current)
        )
    with closing(connect(settings.redis_url.get_secret_value(), timeout_seconds=30)) as client:
        for current in passwords:
            file.write_text(server.url.replace("//", f"//app:{current}@"))
            rotate(current)
            try:
                user = run_command(client, "", (b"ACL", b"WHOAMI"))
            except TransportUnavailable:  # the closed connection was not noticed before its use
                user = run_command(client, "", (b"ACL", b"WHOAMI"))
            assert (user, redact(current)) == (b"app", "***")
    assert redact(passwords[0]) == passwords[0], "expired tokens must not accumulate"


def test_reprs_omit_the_password(tmp_path: Path) -> None:
    """Error trackers record the repr of each local variable in a traceback."""
    file = tmp_path / "url"
    file.write_text("redis://app:Secret-1@127.0.0.1:1")
    source = CredentialSource("REDIS_URL", str(file))
    assert source.reread(lambda url: RedisAddress.parse(url).options)
    sentinel = RedisAddress.parse("redis+sentinel://127.0.0.1:1/main?sentinel_password=Secret-1")
    assert "Secret-1" not in repr([source, RedisAddress.parse(file.read_text()), sentinel])
