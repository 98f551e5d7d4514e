"""Certificates and TLS-enabled Redis servers."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from outbox.embedded import EmbeddedServerError, ValkeyServer, redis_servers
from pytest_outbox import missing
from tests.support.probing import free_port


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two authorities, ``ca`` and ``other``; ``server`` (127.0.0.1) and ``client``, signed by the first."""
    folder = tmp_path_factory.mktemp("tls")

    def openssl(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)

    try:
        for authority in ("ca", "other"):
            openssl("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2",
                    "-subj", f"/CN={authority}", "-keyout", f"{authority}.key", "-out", f"{authority}.crt")  # fmt: skip
        (folder / "names").write_text("subjectAltName=IP:127.0.0.1,DNS:localhost\n")
        for name in ("server", "client"):
            openssl("req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                    "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.csr")  # fmt: skip
            openssl("x509", "-req", "-in", f"{name}.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial",
                    "-days", "2", "-extfile", "names", "-out", f"{name}.crt")  # fmt: skip
    except FileNotFoundError:
        missing("openssl is not installed")
    return folder


def with_tls(certificate: Path, key: Path, authority: Path) -> tuple[ValkeyServer, int]:
    """Start a server that requires client certificates. Return it and its TLS port."""
    for program in redis_servers().values():
        port = free_port()
        settings = {"tls-port": str(port), "tls-cert-file": str(certificate), "tls-key-file": str(key),
                    "tls-ca-cert-file": str(authority), "tls-auth-clients": "yes"}  # fmt: skip
        with suppress(EmbeddedServerError):
            return ValkeyServer(program=program, settings=settings).start(), port
    return missing("no installed server supports TLS (apt-get install redis-server)")


@pytest.fixture
def tls_server(certificates: Path) -> Iterator[Callable[..., str]]:
    """A factory that starts a server requiring client certificates and returns its URL without options."""
    with ExitStack() as stack:

        def start() -> str:
            server, port = with_tls(*(certificates / name for name in ("server.crt", "server.key", "ca.crt")))
            stack.callback(server.close)
            return f"rediss://127.0.0.1:{port}/0"

        yield start
