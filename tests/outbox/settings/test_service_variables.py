"""The variables that Kubernetes sets for a Service do not change or break a setting of the same name."""

from __future__ import annotations

import pytest

from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from outbox.settings import DashboardSettings, RelaySettings, Settings, unknown_variables

URLS = {"database_url": "postgresql://app@localhost/app", "redis_url": "redis://localhost/0"}


def add_service(monkeypatch: pytest.MonkeyPatch, name: str, host: str = "10.0.0.7", protocol: str = "tcp") -> None:
    """Set the variables that a pod receives for a Service with one named port."""
    address = f"{protocol}://[{host}]:80" if ":" in host else f"{protocol}://{host}:80"
    port = f"PORT_80_{protocol.upper()}"
    values = {
        "SERVICE_HOST": host,
        "SERVICE_PORT": "80",
        "SERVICE_PORT_HTTP": "80",
        "PORT": address,
        port: address,
        f"{port}_PROTO": protocol,
        f"{port}_PORT": "80",
        f"{port}_ADDR": host,
    }
    for suffix, value in values.items():
        monkeypatch.setenv(f"{name}_{suffix}", value)


@pytest.mark.parametrize("kind", [Settings, RelaySettings, DashboardSettings, ConsumerSettings])
@pytest.mark.parametrize(("host", "protocol"), [("10.0.0.7", "tcp"), ("fd00::7", "udp"), ("10.0.0.7", "sctp")])
def test_no_service_name_affects_the_settings(
    kind: type[Settings], host: str, protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = kind(**URLS)
    for field in kind.model_fields:
        for variable in (kind.variable(field), field.upper()):
            words = variable.split("_")
            for length in range(1, len(words) + 1):
                add_service(monkeypatch, "_".join(words[:length]), host, protocol)

    assert kind(**URLS) == expected
    assert unknown_variables(RelaySettings, ConsumerSettings) == {}


def test_port_set_in_the_pod_overrides_the_service(monkeypatch: pytest.MonkeyPatch) -> None:
    add_service(monkeypatch, "OUTBOX_DASHBOARD")
    monkeypatch.setenv("OUTBOX_DASHBOARD_PORT", "9000")
    assert DashboardSettings(**URLS).dashboard_port == 9000


@pytest.mark.parametrize("value", ["eighty", "70000", "tcp://0.0.0.0:8650"])
@pytest.mark.parametrize("has_service", [False, True])
def test_invalid_port_is_still_rejected(value: str, has_service: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if has_service:
        add_service(monkeypatch, "OUTBOX_DASHBOARD")
    monkeypatch.setenv("OUTBOX_DASHBOARD_PORT", value)
    with pytest.raises(SettingsError, match="OUTBOX_DASHBOARD_PORT: "):
        DashboardSettings(**URLS)
