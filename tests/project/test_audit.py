"""`make audit` against a mock of osv.dev."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from tests.support.paths import ROOT

AUDIT = ROOT / ".ci/audit.py"


@contextmanager
def mock_service(answer: Callable[[dict[str, Any]], Any]) -> Iterator[str]:
    """Yield the URL of a server that responds to each query with `answer(query)`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            queries = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["queries"]
            body = json.dumps({"results": [answer(query) for query in queries]}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
            thread.join()


def audit(url: str) -> tuple[int, list[str]]:
    done = subprocess.run(
        [sys.executable, AUDIT], env=os.environ | {"OSV_URL": url}, capture_output=True, text=True, timeout=60
    )
    assert done.stderr == ""
    return done.returncode, done.stdout.splitlines()


def vulnerable(*names: str) -> Callable[[dict[str, Any]], Any]:
    def answer(query: dict[str, Any]) -> Any:
        known = query["version"] == "2.4.1" or query["package"]["name"] in names
        return {"vulns": [{"id": "GHSA-1"}]} if known else {}

    return answer


@pytest.mark.long
@pytest.mark.parametrize("name", ["redis", "werkzeug"], ids=["direct", "transitive"])
def test_a_vulnerability_fails_and_is_named(name: str) -> None:
    with mock_service(vulnerable(name)) as url:
        code, lines = audit(url)
    assert code == 1
    assert lines[0].startswith(f"audit: {name} ")
    assert "https://osv.dev/GHSA-1" in lines[0]


@pytest.mark.long
def test_no_vulnerabilities_passes() -> None:
    with mock_service(vulnerable()) as url:
        code, (line,) = audit(url)
    assert (code, line.startswith("audit: none of ")) == (0, True)


@pytest.mark.long
@pytest.mark.parametrize("answer", [lambda query: {}, lambda query: None, lambda query: []])
def test_response_without_the_canary_is_reported_as_not_done(answer: Callable[[dict[str, Any]], Any]) -> None:
    with mock_service(answer) as url:
        code, (line,) = audit(url)
    assert (code, line.startswith("audit: NOT DONE, ")) == (0, True)


@pytest.mark.long
def test_unreachable_service_is_reported_as_not_done() -> None:
    with mock_service(vulnerable()) as url:
        pass
    code, (line,) = audit(url)
    assert (code, line.startswith("audit: NOT DONE, ")) == (0, True)
