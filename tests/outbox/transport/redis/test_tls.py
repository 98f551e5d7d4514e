"""The commands, URLs and errors in docs/operations/tls.md."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox import doctor
from outbox.embedded import ValkeyServer, postgres_servers
from outbox.settings import RelaySettings
from pytest_outbox import missing, started
from tests.outbox.installations import install_both
from tests.support.cached_postgres import CachedPostgres
from tests.support.relay_harness import ROOT, RelayHarness, drain
from tests.support.snippets import blocks, shown
from tests.support.tls import with_tls

pytestmark = pytest.mark.xdist_group("tls")  # create the certificates and the database only once

PAGE = (ROOT / "docs/operations/tls.md").read_text()


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    """A CA with certificates for ``localhost`` and the client ``relay``, and an unrelated CA."""
    if shutil.which("openssl") is None:
        missing("no openssl here")
    authority, *member = re.findall(r"^\$ (openssl .*)$", PAGE, re.MULTILINE)
    with tempfile.TemporaryDirectory() as created:  # the server's account cannot read tmp_path
        os.chmod(created, 0o755)
        (Path(created) / "other").mkdir()
        for command, where, name in [
            (authority, created, ""), (authority, f"{created}/other", ""),
            *((command, created, name) for name in ("localhost", "relay") for command in member),
        ]:  # fmt: skip
            subprocess.run(
                ["sh", "-ec", command], cwd=where, env=os.environ | {"NAME": name}, check=True, capture_output=True
            )
        yield Path(created)


def address(name: str, folder: Path, port: int, *, client: bool = False) -> str:
    """Return the documented URL with the test's files and port."""
    first, more = re.findall(rf"export {name}=['\"](.*)['\"]$", PAGE, re.MULTILINE)
    url = first + (more.removeprefix(f"${name}") if client else "")
    url = url.replace("/etc/ssl", str(folder)).replace("redis.example.com:6379", f"localhost:{port}")
    return url.replace("db.example.com/shop", f"localhost:{port}/postgres")


@pytest.fixture(scope="module")
def database(folder: Path) -> Iterator[int]:
    """The port of a TLS-only server that authenticates ``relay`` by certificate. The bundled one lacks TLS."""
    capable = [path for path in postgres_servers().values() if path.is_relative_to("/usr/lib/postgresql")]
    if not capable:
        missing("no PostgreSQL with TLS here (apt-get install postgresql)")
    (folder / "hba").write_text("hostssl all postgres all trust\nhostssl all relay all cert\n")
    key = folder / "server.key"
    shutil.copy(folder / "localhost.key", key)
    key.chmod(0o600)
    if os.getuid() == 0:
        shutil.chown(key, "nobody")  # the account that the server runs as
    files = {"db.example.com.pem": "localhost.pem", "db.example.com.key": "server.key", "ca.pem": "ca.pem"}
    settings = {"hba_file": f"{folder}/hba"}
    for name, file, value in re.findall(
        r"^(\w+) = (?:'(.+?)'|(\w+))", shown("docs/operations/tls.md", "servers"), re.MULTILINE
    ):
        settings[name] = f"{folder}/{files[file]}" if file else value
    with started(CachedPostgres, binaries=capable[-1], settings=settings | {"fsync": "off"}) as server:
        assert server.port is not None
        url = address("DATABASE_URL", folder, server.port).replace("relay@", "postgres@")
        install_both(url)
        with psycopg.connect(url) as connection:
            connection.execute("CREATE ROLE relay LOGIN SUPERUSER")
        yield server.port


@pytest.fixture
def streams(folder: Path) -> Iterator[int]:
    """The TLS port of a server that requires client certificates."""
    server, port = with_tls(*(folder / name for name in ("localhost.pem", "localhost.key", "ca.pem")))
    assert set(re.findall(r" (tls-[a-z-]+) ", shown("docs/operations/tls.md", "servers"))) == server.settings.keys() - {
        "tls-auth-clients"
    }
    yield port
    server.close()


@pytest.mark.long
def test_certificate_authentication_and_documented_errors(folder: Path, database: int, streams: int) -> None:
    database_url = address("DATABASE_URL", folder, database, client=True)
    redis_url = address("REDIS_URL", folder, streams, client=True)
    with RelayHarness(database_url, redis_url) as harness:
        assert harness.db.pgconn.ssl_in_use
        ids = harness.write(3)
        assert drain(harness.relay()).published == 3
        assert harness.consume() == Counter(dict.fromkeys(ids, 1))
    other, trusted = f"{folder}/other/ca.pem", f"{folder}/ca.pem"
    for name, url in (("database", database_url), ("redis", redis_url)):
        assert reported_error(database_url, redis_url, name, url.replace(trusted, other)) == "certificate verify failed"
        assert reported_error(database_url, redis_url, name, url.replace("localhost", "127.0.0.1")) == (
            "certificate is not valid for" if name == "redis" else "does not match host name"
        )
        redis_errors = {"certificate required", "EOF occurred in violation of protocol"}  # depends on timing
        assert reported_error(database_url, redis_url, name, re.sub(r"&ssl(_?cert).*", "", url)) in (
            redis_errors if name == "redis" else {"requires a valid client certificate"}
        )
    found = reported_error(
        database_url, redis_url, "redis", redis_url.replace("rediss://", "redis://").partition("?")[0]
    )
    assert found in ("Connection closed by server", "Connection reset by peer")


@pytest.mark.long
def test_fastapi_guide_connects_with_the_documented_url(folder: Path, database: int, monkeypatch) -> None:
    """Its engine takes the URL as it is. With asyncpg, the guide's variant of the URL serves both libraries."""
    url = address("DATABASE_URL", folder, database).replace("relay@", "postgres@")
    monkeypatch.setenv("DATABASE_URL", url)
    (source,) = (each.text for each in blocks(ROOT / "docs/how-to/fastapi.md") if each.name == "database.py")
    (folder / "database.py").write_text(source)
    runpy.run_path(str(folder / "database.py"), run_name="__main__")
    monkeypatch.setenv("DATABASE_URL", url := url.partition("?")[0] + "?ssl=verify-full")
    monkeypatch.setenv("PGSSLROOTCERT", f"{folder}/ca.pem")
    (folder / "database.py").write_text(source.replace("+psycopg", "+asyncpg"))
    runpy.run_path(str(folder / "database.py"), run_name="__main__")
    settings = RelaySettings(database_url=url, redis_url="redis://unused")
    with psycopg.connect(settings.database_url.get_secret_value()) as connection:
        assert connection.execute("SELECT count(*) FROM orders").fetchone() == (0,)


def reported_error(database_url: str, redis_url: str, name: str, url: str, **settings: Any) -> str:
    """Return the first documented error that the doctor reports for this URL."""
    given: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url} | {f"{name}_url": url} | settings
    (found,) = (each.what for each in doctor.examine(RelaySettings(**given)) if each.code == f"{name}-unavailable")
    reasons = re.findall(r"`([^`]+)`", " ".join(re.findall(r"^\| (`.*?) \|", PAGE, re.MULTILINE)))
    return next((reason for reason in reasons if reason in found), found)


@pytest.mark.long
def test_a_server_without_tls_is_refused(
    folder: Path, postgres_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    """Clients never fall back to plaintext, which prevents a downgrade."""
    plain = own_valkey().port
    assert plain is not None
    port = psycopg.conninfo.conninfo_to_dict(postgres_url)["port"]
    database_url, redis_url = address("DATABASE_URL", folder, int(port or 5432)), address("REDIS_URL", folder, plain)
    assert (
        reported_error(database_url, redis_url, "database", database_url, redis_timeout_seconds=0.2)
        == "server does not support SSL"
    )
    assert (
        reported_error(database_url, redis_url, "redis", redis_url, redis_timeout_seconds=0.2)
        == "Timeout connecting to server"
    )


@pytest.mark.parametrize(("name", "purpose"), [("localhost", "sslserver"), ("relay", "sslclient")])
def test_certificates_pass_strict_verification(folder: Path, name: str, purpose: str) -> None:
    """Python 3.13 and later verify strictly by default."""
    command = ["openssl", "verify", "-x509_strict", "-purpose", purpose, "-CAfile", "ca.pem", f"{name}.pem"]
    subprocess.run(command, cwd=folder, check=True)


@pytest.mark.long
def test_system_root_certificates_come_from_ssl_cert_file(
    folder: Path, database: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.pem"))
    with psycopg.connect(address("DATABASE_URL", folder, database, client=True), sslrootcert="system") as connection:
        assert connection.pgconn.ssl_in_use
