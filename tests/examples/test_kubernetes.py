"""The manifests: valid for Kubernetes, true to our settings and commands, and their processes work as they say."""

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
import pytest
import yaml

from consumer.settings import ConsumerSettings
from outbox.settings import RelaySettings, unknown_variables
from tests.support.command_lines import check_call
from tests.support.paths import ROOT
from tests.support.snippets import shown
from tests.support.waiting import eventually

FOLDER = ROOT / "examples/kubernetes"
PAGE = "docs/how-to/kubernetes.md"
KUSTOMIZATION = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
FILES = KUSTOMIZATION["resources"]
OBJECTS = {
    f"{found['kind']} {found['metadata']['name']}": found
    for name in FILES for found in yaml.safe_load_all((FOLDER / name).read_text())
}  # fmt: skip
WORK = {name: found for name, found in OBJECTS.items() if found["kind"] in ("Deployment", "Job")}
SERVING = [name for name, found in WORK.items() if found["kind"] == "Deployment"]


def pod(name: str) -> tuple[dict[str, Any], dict[str, Any], dict[str, str]]:
    """The pod's specification, that of its one container, and its variables."""
    found = WORK[name]["spec"]["template"]["spec"]
    (container,) = found["containers"]
    return found, container, {item["name"]: item["value"] for item in container["env"]}


def test_every_file_is_applied() -> None:
    assert sorted([*FILES, "kustomization.yaml"]) == sorted(file.name for file in FOLDER.iterdir())
    assert {container["image"] for container in (pod(name)[1] for name in WORK)} == {KUSTOMIZATION["images"][0]["name"]}


@pytest.mark.parametrize("name", OBJECTS)
@pytest.mark.parametrize("version", ["1.30", kubernetes_validate.latest_version()])
def test_kubernetes_takes_it(name: str, version: str) -> None:
    kubernetes_validate.validate(OBJECTS[name], version, strict=True)


def test_the_validation_sees_a_mistake() -> None:
    wrong = yaml.safe_load((FOLDER / "network.yaml").read_text().replace("podSelector", "podSelektor"))
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(wrong, "1.30", strict=True)


@pytest.mark.parametrize("name", WORK)
def test_its_variables_and_commands_exist(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    found, container, variables = pod(name)
    ours = {variable for variable in variables if variable.startswith(("OUTBOX_", "CONSUMER_"))}
    assert variables.keys() - ours <= {"DATABASE_URL_FILE", "REDIS_URL_FILE"}
    for variable in ours:
        monkeypatch.setenv(variable, variables[variable])
    assert unknown_variables(RelaySettings, ConsumerSettings).keys() & ours == set()
    words = container["command"]
    for call in [shlex.split(part) for part in words[2].split("&&")] if words[0] == "sh" else [words]:
        check_call(call)
    folders = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    (secret,) = [volume["secret"]["secretName"] for volume in found["volumes"] if "secret" in volume]
    created = shown(PAGE, "secret")
    assert f"generic {secret} " in created
    for variable, value in variables.items():
        if variable.endswith("_FILE"):
            folder, _, key = value.rpartition("/")
            assert folder == folders["secrets"]
            assert f"--from-file={key}" in created


@pytest.mark.parametrize("name", SERVING)
def test_ports_probes_times_and_labels_agree(name: str) -> None:
    found, container, variables = pod(name)
    prefix = "OUTBOX" if container["command"][0] == "outbox" else "CONSUMER"
    (port,) = container["ports"]
    assert str(port["containerPort"]) == variables[f"{prefix}_HTTP_PORT"]
    template = WORK[name]["spec"]["template"]["metadata"]
    assert template["annotations"]["prometheus.io/port"] == variables[f"{prefix}_HTTP_PORT"]
    assert {container[probe]["httpGet"]["port"] for probe in ("livenessProbe", "readinessProbe")} == {port["name"]}
    drain = float(variables.get("CONSUMER_DRAIN_SECONDS", ConsumerSettings.model_fields["drain_seconds"].default))
    assert found["terminationGracePeriodSeconds"] >= drain + 5
    budget = OBJECTS[name.replace("Deployment", "PodDisruptionBudget")]
    for chosen in (budget["spec"]["selector"], WORK[name]["spec"]["selector"]):
        assert chosen["matchLabels"].items() <= template["labels"].items()
    assert OBJECTS["NetworkPolicy outbox"]["spec"]["podSelector"]["matchLabels"].items() <= template["labels"].items()
    monitor = yaml.safe_load(shown(PAGE, "podmonitor"))["spec"]
    assert monitor["selector"]["matchLabels"].items() <= template["labels"].items()
    assert [endpoint["port"] for endpoint in monitor["podMetricsEndpoints"]] == [port["name"]]


def test_the_page_names_what_there_is() -> None:
    text = (ROOT / PAGE).read_text()
    for kind, name in re.findall(r"\b(deployment|job)/([\w-]+)", text):
        assert f"{kind.title()} {name}" in WORK
    for file in re.findall(r"`([\w-]+\.yaml)`", text):
        assert (FOLDER / file).exists()


@pytest.mark.parametrize("name", SERVING)
def test_a_pods_process_is_ready_and_ends_in_time(
    name: str, database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    """Its command with its variables; only the folder of the secrets and the port are of this machine."""
    found, container, variables = pod(name)
    (tmp_path / "database-url").write_text(f"{database_url}\n")
    (tmp_path / "redis-url").write_text(f"{redis_url}\n")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    here = {
        key: value.replace("/run/secrets/outbox", str(tmp_path)).replace("9464", str(port))
        for key, value in variables.items()
    }
    inherited = {key: value for key, value in os.environ.items() if key not in ("DATABASE_URL", "REDIS_URL")}
    process = subprocess.Popen(
        [sys.executable, "-m", *container["command"]], cwd=FOLDER.parents[1],
        env=inherited | here | {"OUTBOX_KEY_PREFIX": prefix}, stderr=subprocess.PIPE,
    )  # fmt: skip
    try:
        for probe in ("readinessProbe", "livenessProbe"):
            address = f"http://127.0.0.1:{port}{container[probe]['httpGet']['path']}"
            eventually(lambda address=address: urlopen(address).status == 200, 60, ignoring=(URLError,))  # type: ignore[misc]
        process.send_signal(signal.SIGTERM)
        assert process.wait(found["terminationGracePeriodSeconds"]) == 0
    finally:
        process.kill()
        process.communicate()
