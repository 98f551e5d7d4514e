"""Smoke tests of compose.yaml and its image: health checks, delivery, restarts and container privileges."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import psycopg
import pytest
import redis

from outbox import Event, record
from tests.support.paths import ROOT
from tests.support.waiting import eventually

IMAGE = "outbox-consumer:test"
#: Each check starts a process or opens a connection, so poll rarely.
wait_for = partial(eventually, timeout_seconds=180, poll_seconds=0.5)

pytestmark = [
    pytest.mark.docker,
    pytest.mark.long,
    pytest.mark.xdist_group("containers"),  # the tests share one Compose project
    pytest.mark.timeout(1200),  # the first test also builds the image
]


def run(*command: str, timeout: float = 180, env: dict[str, str] | None = None) -> str:
    """Run a command that must succeed and return its output."""
    result = subprocess.run(
        command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout
    )
    assert result.returncode == 0, f"{command}: {result.returncode}\n{result.stdout[-4000:]}\n{result.stderr[-4000:]}"
    return result.stdout


def succeeds(*command: str) -> bool:
    try:
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=60).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


@cache
def compose_command() -> list[str]:
    """Return the Compose command. Skip the test if Compose or the container engine is unavailable."""
    if not succeeds("docker", "info"):
        pytest.skip("no container engine (`docker info` fails)")
    if succeeds("docker", "compose", "version"):
        return ["docker", "compose"]
    if shutil.which("docker-compose"):
        return ["docker-compose"]
    pytest.skip("a container engine, but neither `docker compose` nor `docker-compose`")


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:  # keep all sockets open so that the ports differ
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for listener in sockets:
            listener.bind(("127.0.0.1", 0))
        return [listener.getsockname()[1] for listener in sockets]


class Project:
    """The services of compose.yaml under a unique project name."""

    def __init__(self) -> None:
        self.name = f"outboxtest{secrets.token_hex(4)}"
        self.password = f"p:@/{secrets.token_urlsafe(8)}"  # characters that need escaping in a URL
        self.postgres_port, self.valkey_port, self.dashboard_port = free_ports(3)
        self._container_ids: dict[str, str] = {}
        self.env = os.environ | {
            "OUTBOX_IMAGE": IMAGE,
            "POSTGRES_PASSWORD": self.password,
            "POSTGRES_PORT": str(self.postgres_port),
            "VALKEY_PORT": str(self.valkey_port),
            "DASHBOARD_PORT": str(self.dashboard_port),
        }

    def compose(self, *arguments: str, timeout: float = 180) -> str:
        return run(*compose_command(), "-p", self.name, *arguments, timeout=timeout, env=self.env)

    def container(self, service: str) -> dict[str, Any]:
        """Return the `docker inspect` data of a service's container."""
        (details,) = json.loads(run("docker", "inspect", self._container_id(service)))
        return details

    def execute(self, service: str, *command: str) -> str:
        """Run a command in a service's container and return its output."""
        return run("docker", "exec", self._container_id(service), *command)

    def _container_id(self, service: str) -> str:
        """Restarts keep the ID, and Compose is slow to start, so ask it only once."""
        if service not in self._container_ids:
            self._container_ids[service] = self.compose("ps", "-a", "-q", service).strip()
        return self._container_ids[service]

    def healthy(self, *services: str) -> bool:
        return all(self.container(service)["State"]["Health"]["Status"] == "healthy" for service in services)

    def wait_healthy(self, *services: str) -> None:
        try:
            wait_for(partial(self.healthy, *services), message=f"{services} healthy")
        except AssertionError as error:
            for service in services:  # distinguishes a probe that timed out from a worker that is not ready
                error.add_note(f"{service}: {self.container(service)['State']['Health']}")
            error.add_note(self.logs())
            raise

    def logs(self) -> str:
        return self.compose("logs", "--no-color", "--tail=60")

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(
            host="127.0.0.1",
            port=self.postgres_port,
            user="outbox",
            dbname="outbox",
            password=self.password,
            connect_timeout=10,
        )


@pytest.fixture(scope="module")
def project() -> Iterator[Project]:
    compose_command()
    # Use the host network so that the build can reach the host's package index.
    run("docker", "build", "--network=host", f"--tag={IMAGE}", ".", timeout=600)
    project = Project()
    try:
        project.compose("up", "-d", "--no-build", timeout=400)
        yield project
    finally:
        project.compose("--profile", "demo", "down", "-v", "--remove-orphans", "--timeout=5")


def payment(project: Project) -> Event:
    """Record a payment from outside the containers."""
    event = Event(topic="payments", type="payment.received", key=secrets.token_hex(4), version=1, payload=PAYLOAD)
    with project.connect() as connection:
        record(connection, event)
    return event


PAYLOAD = {"amount_halala": 5000}


def outcome(project: Project, event: Event) -> str | None:
    with project.connect() as connection:
        row = connection.execute(
            "SELECT outcome FROM processed_messages WHERE consumer = 'wallet' AND event_id = %s", (event.id,)
        ).fetchone()
    return row[0] if row else None


def assert_applied(project: Project, event: Event) -> None:
    try:
        assert wait_for(partial(outcome, project, event), message="the event's row in the ledger") == "applied"
    except AssertionError as error:
        error.add_note(project.logs())
        raise


def counter(project: Project, service: str, name: str, label: str) -> float:
    """Return the sum of a container's own Prometheus samples that have this name and label."""
    script = "import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:9464/metrics').read().decode())"
    lines = project.execute(service, "python", "-c", script).splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{") and label in line)


@cache
def login_url(project: Project) -> str:
    """Return the URL in the dashboard's log. No test restarts the dashboard, so its token does not change."""
    return re.findall(r"http://localhost\S+", project.compose("logs", "--no-color", "dashboard"))[-1]


def test_the_containers_deliver_the_events_of_the_demo(project: Project) -> None:
    project.compose("--profile", "demo", "run", "-T", "--rm", "demo", timeout=400)

    project.wait_healthy("relay", "consumer", "dashboard")
    assert counter(project, "relay", "outbox_relay_published_events_total", 'kind="new"') >= 12
    assert counter(project, "consumer", "outbox_consumer_deliveries_total", 'outcome="applied"') >= 9
    findings = project.execute("relay", "outbox", "status", "--check").splitlines()
    assert [line.split()[0] for line in findings] == ["ok"], findings
    with httpx.Client(follow_redirects=True, trust_env=False, timeout=30) as browser:
        browser.get(login_url(project))
        overview = f"http://localhost:{project.dashboard_port}/"
        wait_for(lambda: "in 2 streams" in browser.get(overview).text, message="both streams on the dashboard")


def test_dashboard_opens_only_with_its_logged_token(project: Project) -> None:
    project.wait_healthy("consumer", "dashboard")
    page = f"http://localhost:{project.dashboard_port}/consumers/"
    with httpx.Client(follow_redirects=True, trust_env=False, timeout=30) as browser:
        assert browser.get(page).url.path == "/login"
        browser.get(login_url(project))
        wait_for(lambda: "wallet" in browser.get(page).text, message="the consumer on the dashboard")


def test_killed_relay_is_restarted(project: Project) -> None:
    project.wait_healthy("relay", "consumer")
    restarts = project.container("relay")["RestartCount"]

    # `docker kill` suppresses the restart policy, so kill the processes from inside. The init process then exits.
    subprocess.run(
        [*compose_command(), "-p", project.name, "exec", "-T", "relay", "sh", "-c", "kill -9 -1"],
        cwd=ROOT,
        env=project.env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=60,
    )
    wait_for(lambda: project.container("relay")["RestartCount"] > restarts, message="the relay restarts")

    assert_applied(project, payment(project))
    project.wait_healthy("relay", "consumer")


def test_stalled_relay_is_unhealthy(project: Project) -> None:
    project.wait_healthy("relay")
    _, *check = project.container("relay")["Config"]["Healthcheck"]["Test"]
    inside = partial(project.execute, "relay")
    inside(*check)
    inside("sh", "-c", 'kill -STOP -1; ! "$@"; failed=$?; kill -CONT -1; exit $failed', "sh", *check)
    wait_for(lambda: inside(*check) == "")


@pytest.mark.extended
def test_valkey_outage_makes_workers_unhealthy_without_restarting_them(project: Project) -> None:
    workers = ("relay", "consumer")
    project.wait_healthy(*workers)
    before = [project.container(service)["State"]["StartedAt"] for service in workers]
    project.compose("stop", "valkey")
    try:
        wait_for(lambda: all(project.container(each)["State"]["Health"]["Status"] == "unhealthy" for each in workers))
    finally:
        project.compose("start", "valkey")
    project.wait_healthy(*workers)
    assert [project.container(service)["State"]["StartedAt"] for service in workers] == before


def test_ports_bind_to_loopback_and_valkey_persists_without_eviction(project: Project) -> None:
    for service in ("postgres", "valkey", "relay", "consumer", "dashboard"):
        bindings = project.container(service)["NetworkSettings"]["Ports"] or {}
        assert {host["HostIp"] for hosts in bindings.values() for host in hosts or []} <= {"127.0.0.1"}
    with redis.Redis(port=project.valkey_port) as client:
        assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
        assert client.config_get("appendonly") == {"appendonly": "yes"}


@pytest.mark.parametrize("service", ["relay", "consumer"])
def test_workers_run_without_privileges(project: Project, service: str) -> None:
    details = project.container(service)

    assert details["Config"]["User"] not in ("", "0", "root")
    assert details["HostConfig"]["ReadonlyRootfs"]
    assert project.password not in json.dumps([details["Config"]["Cmd"], details["Path"], details["Args"]])
    assert project.password not in project.logs()


@pytest.mark.parametrize("service", ["relay", "consumer"])
def test_worker_has_no_capabilities_and_can_write_only_to_tmp(project: Project, service: str) -> None:
    """Check the effective privileges inside the container."""
    inside = partial(project.execute, service, "sh", "-c")
    state = dict(line.split(":", 1) for line in inside("cat /proc/1/status /proc/self/status").splitlines())
    assert set(state["Uid"].split()) == {"10001"}
    assert {int(state[name], 16) for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")} == {0}
    assert state["NoNewPrivs"].strip() == "1"
    inside(
        "touch /tmp/x; for place in / /app /venv /etc /usr /var/tmp; do ! touch $place/x 2>/dev/null || exit 1; done"
    )


def test_image_contains_monitoring_extras_and_examples(project: Project) -> None:
    modules = "prometheus_client, opentelemetry.trace, flask, flask_wtf, waitress"
    project.execute("relay", "python", "-c", f"import {modules}")
    listed = project.execute("relay", "find", "/app", "-maxdepth", "1").split()
    assert listed == ["/app", "/app/examples"]


def test_relay_reads_urls_from_secret_files(project: Project, tmp_path: Path) -> None:
    """Run the secrets example of docs/operations/compose.md."""
    page = (ROOT / "docs/operations/compose.md").read_text()
    (service,) = re.findall(r"```yaml\n(services:.*?)```", page, re.DOTALL)
    user = f"outbox:{quote(project.password, safe='')}"
    for name, url in {"database": f"postgresql://{user}@postgres/outbox", "redis": "redis://valkey"}.items():
        (tmp_path / f"{name}_url").write_text(f"{url}\n")
        (tmp_path / f"{name}_url").chmod(0o644)
    file = tmp_path / "second.yaml"
    file.write_text(service.replace("./secrets", str(tmp_path)).replace("image: outbox-consumer", f"image: {IMAGE}"))
    second = partial(project.compose, "-f", str(ROOT / "compose.yaml"), "-f", str(file))
    second("up", "-d", "--no-build", "--no-deps", "second-relay")
    try:
        wait_for(lambda: relays(project) == 2, message="two relays are connected")
        details = json.loads(run("docker", "inspect", second("ps", "-q", "second-relay").strip()))
        assert quote(project.password, safe="") not in json.dumps(details)
    finally:
        second("rm", "--stop", "--force", "second-relay")


def relays(project: Project) -> int:
    with project.connect() as connection:
        found = connection.execute("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'outbox relay'")
        return int(found.fetchall()[0][0])
