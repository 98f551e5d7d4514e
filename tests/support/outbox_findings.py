"""Select findings of `outbox doctor`."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import redis as redis_py

from outbox.doctor import Finding, examine
from outbox.embedded import ValkeyServer
from outbox.transport import ServerFacts, StreamTransport
from tests.support.relay_harness import RelayHarness

GROUP = "wallet"


def with_code(findings: list[Finding], code: str) -> list[Finding]:
    return [finding for finding in findings if finding.code == code]


def single(findings: list[Finding], code: str) -> Finding:
    (found,) = with_code(findings, code)
    assert found.level == "ok" or found.do
    return found


def finding_for(harness: RelayHarness, code: str, **options: Any) -> Finding:
    return single(examine(harness.settings(**options)), code)


def redis_facts(server: ValkeyServer) -> ServerFacts:
    with closing(StreamTransport.from_url(server.url)) as transport:
        return transport.facts()


def redis_client(server: ValkeyServer) -> Any:
    return redis_py.Redis.from_url(server.url, decode_responses=True)
