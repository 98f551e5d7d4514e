"""The Kubernetes manifests are valid, use existing settings and commands, and start working processes."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import kubernetes_validate
import psycopg
import pytest
import yaml

from consumer.settings import ConsumerSettings
from outbox.settings import RelaySettings, unknown_variables
from tests.support import forkserver
from tests.support.command_lines import check_call
from tests.support.forked_programs import forking
from tests.support.paths import ROOT
from tests.support.snippets import shown
from tests.support.waiting import eventually

FOLDER = ROOT / "examples/kubernetes"
PAGE = "docs/how-to/kubernetes.md"
KUSTOMIZATION = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
FILES = KUSTOMIZATION["resources"]
OBJECTS = {
    f"{spec['kind']} {spec['metadata']['name']}": spec
    for name in FILES
    for spec in yaml.safe_load_all((FOLDER / name).read_text())
}
WORKLOADS = {name: spec for name, spec in OBJECTS.items() if spec["kind"] in ("Deployment", "Job")}
DEPLOYMENTS = [name for name, spec in WORKLOADS.items() if spec["kind"] == "Deployment"]
PROBES = ("startupProbe", "readinessProbe", "livenessProbe")


def pod(name: str) -> tuple[dict[str, Any], dict[str, Any], dict[str, str]]:
    """Return a workload's pod spec, container and environment variables."""
    spec = WORKLOADS[name]["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    return spec, container, {item["name"]: item["value"] for item in container["env"]}


def test_kustomization_includes_every_manifest() -> None:
    assert sorted([*FILES, "kustomization.yaml"]) == sorted(file.name for file in FOLDER.iterdir())
    assert {container["image"] for container in (pod(name)[1] for name in WORKLOADS)} == {
        KUSTOMIZATION["images"][0]["name"]
    }


@pytest.mark.parametrize("name", OBJECTS)
@pytest.mark.parametrize("version", ["1.30", kubernetes_validate.latest_version()])
def test_manifest_matches_kubernetes_schema(name: str, version: str) -> None:
    kubernetes_validate.validate(OBJECTS[name], version, strict=True)


def test_validation_rejects_misspelled_field() -> None:
    wrong = yaml.safe_load((FOLDER / "network.yaml").read_text().replace("podSelector", "podSelektor"))
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(wrong, "1.30", strict=True)


@pytest.mark.parametrize("name", WORKLOADS)
def test_workload_uses_existing_settings_and_commands(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    spec, container, variables = pod(name)
    settings = {variable for variable in variables if variable.startswith(("OUTBOX_", "CONSUMER_"))}
    assert variables.keys() - settings <= {"DATABASE_URL_FILE", "REDIS_URL_FILE"}
    for variable in settings:
        monkeypatch.setenv(variable, variables[variable])
    assert unknown_variables(RelaySettings, ConsumerSettings).keys() & settings == set()
    words = container["command"]
    for call in [shlex.split(part) for part in words[2].split("&&")] if words[0] == "sh" else [words]:
        check_call(call)
    folders = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    (secret,) = [volume["secret"]["secretName"] for volume in spec["volumes"] if "secret" in volume]
    created = shown(PAGE, "secret")
    assert f"generic {secret} " in created
    for variable, value in variables.items():
        if variable.endswith("_FILE"):
            folder, _, key = value.rpartition("/")
            assert folder == folders["secrets"]
            assert f"--from-file={key}" in created


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_ports_probes_grace_periods_and_labels_are_consistent(name: str) -> None:
    spec, container, variables = pod(name)
    prefix = "OUTBOX" if container["command"][0] == "outbox" else "CONSUMER"
    (port,) = container["ports"]
    assert str(port["containerPort"]) == variables[f"{prefix}_HTTP_PORT"]
    template = WORKLOADS[name]["spec"]["template"]["metadata"]
    assert template["annotations"]["prometheus.io/port"] == variables[f"{prefix}_HTTP_PORT"]
    assert {container[probe]["httpGet"]["port"] for probe in PROBES} == {port["name"]}
    drain = float(variables.get("CONSUMER_DRAIN_SECONDS", ConsumerSettings.model_fields["drain_seconds"].default))
    assert spec["terminationGracePeriodSeconds"] >= drain + 5
    budget = OBJECTS[name.replace("Deployment", "PodDisruptionBudget")]
    for selector in (budget["spec"]["selector"], WORKLOADS[name]["spec"]["selector"]):
        assert selector["matchLabels"].items() <= template["labels"].items()
    assert OBJECTS["NetworkPolicy outbox"]["spec"]["podSelector"]["matchLabels"].items() <= template["labels"].items()
    monitor = yaml.safe_load(shown(PAGE, "podmonitor"))["spec"]
    assert monitor["selector"]["matchLabels"].items() <= template["labels"].items()
    assert [endpoint["port"] for endpoint in monitor["podMetricsEndpoints"]] == [port["name"]]


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_startup_probe_allows_a_slow_start_and_needs_no_server(name: str) -> None:
    _, container, _ = pod(name)
    probe = container["startupProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] >= 300
    assert probe["httpGet"] == container["livenessProbe"]["httpGet"]


def test_guide_references_existing_workloads_and_files() -> None:
    text = (ROOT / PAGE).read_text()
    for kind, name in re.findall(r"\b(deployment|job)/([\w-]+)", text):
        assert f"{kind.title()} {name}" in WORKLOADS
    for file in re.findall(r"`([\w-]+\.yaml)`", text):
        assert (FOLDER / file).exists()


@pytest.mark.long
def test_migration_job_creates_the_tables_of_the_handlers(empty_database_url: str, tmp_path: Path) -> None:
    _, container, _ = pod("Job outbox-migrate")
    secret = tmp_path / "database-url"
    secret.write_text(f"{empty_database_url}\n")
    path = f"{Path(sys.executable).parent}:{os.defpath}"

    with forking({"PATH": path, "DATABASE_URL_FILE": str(secret)}) as environment:
        subprocess.run(container["command"], cwd=ROOT, env=environment, check=True)

    with psycopg.connect(empty_database_url) as connection:
        tables = {name for (name,) in connection.execute("SELECT tablename FROM pg_tables")}
    assert {"wallet", "address", "outbox", "processed_messages"} <= tables


@pytest.mark.long
@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_container_command_passes_probes_and_exits_on_sigterm(
    name: str, database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    """Run the container's command with a local secrets directory and a free port."""
    _, container, variables = pod(name)
    (tmp_path / "database-url").write_text(f"{database_url}\n")
    (tmp_path / "redis-url").write_text(f"{redis_url}\n")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    local = {
        key: value.replace("/run/secrets/outbox", str(tmp_path)).replace("9464", str(port))
        for key, value in variables.items()
    }
    inherited = {key: value for key, value in os.environ.items() if key not in ("DATABASE_URL", "REDIS_URL")}
    process = forkserver.Child(
        [sys.executable, "-m", *container["command"]],
        cwd=ROOT,
        env=inherited | local | {"OUTBOX_KEY_PREFIX": prefix},
        stderr=subprocess.PIPE,
    )
    try:
        for probe in PROBES:
            url = f"http://127.0.0.1:{port}{container[probe]['httpGet']['path']}"
            eventually(lambda url=url: urlopen(url).status == 200, 60, ignoring=(URLError,))  # type: ignore[misc]
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0
    finally:
        process.kill()
        process.communicate()
