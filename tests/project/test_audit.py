"""`make audit`: a finding fails, and silence is never taken for good news. The answers are as osv.dev gives them."""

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
def answering(answer: Callable[[dict[str, Any]], Any]) -> Iterator[str]:
    """The address of a server that answers each query so."""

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
        thread = threading.Thread(target=server.serve_forever)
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


@pytest.mark.parametrize("name", ["redis", "werkzeug"], ids=["ours", "of one of ours"])
def test_a_vulnerability_fails_and_is_named(name: str) -> None:
    with answering(vulnerable(name)) as url:
        code, lines = audit(url)
    assert code == 1
    assert lines[0].startswith(f"audit: {name} ")
    assert "https://osv.dev/GHSA-1" in lines[0]


def test_none_is_no_failure() -> None:
    with answering(vulnerable()) as url:
        code, (line,) = audit(url)
    assert (code, line.startswith("audit: none of ")) == (0, True)


@pytest.mark.parametrize("answer", [lambda query: {}, lambda query: None, lambda query: []])
def test_who_knows_nothing_is_not_believed(answer: Callable[[dict[str, Any]], Any]) -> None:
    with answering(answer) as url:
        code, (line,) = audit(url)
    assert (code, line.startswith("audit: NOT DONE, ")) == (0, True)


def test_without_a_network_it_says_so_in_one_line() -> None:
    code, (line,) = audit("http://127.0.0.1:1/")
    assert (code, line.startswith("audit: NOT DONE, ")) == (0, True)
