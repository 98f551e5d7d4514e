"""Settings errors name the variable and the rule, and never show passwords."""

from __future__ import annotations

import pickle
import re
import uuid
from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError
from redis.connection import SSLConnection

from consumer.settings import ConsumerSettings
from outbox import jobs
from outbox.errors import SettingsError
from outbox.settings import (
    DashboardSettings,
    RelaySettings,
    Settings,
    address_from_environment,
    check_schema,
    database_address,
    database_url_from_environment,
    redis_address,
    unknown_variables,
)
from outbox.settings.redis_url import RedisAddress
from tests.support.paths import ROOT

DATABASE = "postgresql://app@localhost/app"
REDIS = "redis://localhost/0"
PASSWORD = "S3cr3t!%40"


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    import os

    for name in list(os.environ):
        if name.upper().startswith(("OUTBOX_", "CONSUMER_")) or name.startswith(("DATABASE_URL", "REDIS_URL")):
            monkeypatch.delenv(name)


def settings(**values: Any) -> RelaySettings:
    return RelaySettings(**{"database_url": DATABASE, "redis_url": REDIS, **values})


@pytest.mark.parametrize(
    ("values", "variable", "rule"),
    [
        ({"batch_rows": 0}, "OUTBOX_BATCH_ROWS", "greater than or equal to 1"),
        ({"batch_rows": "many"}, "OUTBOX_BATCH_ROWS", "integer"),
        ({"batch_bytes": 1}, "OUTBOX_BATCH_BYTES", "1024"),
        ({"poll_min_seconds": 0}, "OUTBOX_POLL_MIN_SECONDS", "greater than 0"),
        ({"poll_min_seconds": 2.0, "poll_max_seconds": 1.0}, "OUTBOX_POLL_MIN_SECONDS", "OUTBOX_POLL_MAX_SECONDS"),
        ({"http_port": 1, "backoff_max_seconds": 30}, "OUTBOX_STANDSTILL_SECONDS", "OUTBOX_BACKOFF_MAX_SECONDS"),
        ({"partition_rows": 1}, "OUTBOX_PARTITION_ROWS", "1000"),
        ({"wait_aof": "yes"}, "OUTBOX_WAIT_AOF", "'no', 'local' or 'all'"),
        ({"wait_aof": "all"}, "OUTBOX_WAIT_AOF", "OUTBOX_WAIT_REPLICAS"),
        ({"wait_replicas": -1}, "OUTBOX_WAIT_REPLICAS", "greater than or equal to 0"),
        ({"redis_timeout_seconds": -1}, "OUTBOX_REDIS_TIMEOUT_SECONDS", "greater than 0"),
        ({"key_prefix": "a b"}, "OUTBOX_KEY_PREFIX", "pattern"),
        ({"key_prefix": "{a}"}, "OUTBOX_KEY_PREFIX", "pattern"),
        ({"schema_name": "a;b"}, "OUTBOX_SCHEMA", "letters"),
        ({"schema_name": "pg_toast"}, "OUTBOX_SCHEMA", "pg_"),
        ({"lanes": "payments"}, "OUTBOX_LANES", "payments=8,orders=2"),
        ({"lanes": "payments=many"}, "OUTBOX_LANES", "payments=8,orders=2"),
        ({"lanes": "a=8, b=1, a =2"}, "OUTBOX_LANES", "'a' is given both 8 and 2 lanes"),
        ({"lanes": "payments=0"}, "OUTBOX_LANES", "1 to 1024"),
        ({"lanes": {"payments": 1025}}, "OUTBOX_LANES", "1 to 1024"),
        ({"lanes": {"pay:ments": 2}}, "OUTBOX_LANES", "topic"),
        ({"lanes": "queue/mail=2"}, "OUTBOX_LANES", "a queue has no lanes"),
        ({"database_url": "mysql://x"}, "DATABASE_URL", "PostgreSQL URL"),
        ({"redis_url": "http://x"}, "REDIS_URL", "Redis URL"),
        ({"nonsense": 1}, "nonsense", "not permitted"),
    ],
)
def test_an_error_names_the_variable_and_the_rule(values: dict[str, Any], variable: str, rule: str) -> None:
    with pytest.raises(SettingsError) as refused:
        settings(**values)
    assert variable.lower() in str(refused.value).lower()
    assert rule in str(refused.value)


def test_every_missing_variable_is_named() -> None:
    with pytest.raises(SettingsError, match=r"DATABASE_URL: .*REDIS_URL: "):
        RelaySettings()
    with pytest.raises(SettingsError, match="DATABASE_URL: is not set"):
        database_url_from_environment()


def test_arguments_override_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "DATABASE_URL": DATABASE,
        "REDIS_URL": REDIS,
        "OUTBOX_BATCH_ROWS": "7",
        "OUTBOX_LANES": " payments=8, orders=2, payments=8,",
        "OUTBOX_SCHEMA": "TenantA",
        "OUTBOX_KEY_PREFIX": "t1:a",
        "OUTBOX_POLL_MAX_SECONDS": "",
    }.items():
        monkeypatch.setenv(name, value)
    from_environment = RelaySettings()
    assert from_environment.batch_rows == 7
    assert from_environment.lanes == {"payments": 8, "orders": 2}
    assert from_environment.schema_name == "TenantA"
    assert from_environment.key_prefix == "t1:a"
    assert from_environment.poll_max_seconds == 0.1
    assert RelaySettings(batch_rows=9).batch_rows == 9
    assert database_url_from_environment() == DATABASE


def test_urls_are_read_from_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name, text in {"DATABASE_URL": f"{DATABASE}\n", "REDIS_URL": f"{REDIS}\r\n"}.items():
        (tmp_path / name).write_text(text, newline="")
        monkeypatch.setenv(f"{name}_FILE", str(tmp_path / name))
    for found in (RelaySettings(), ConsumerSettings()):
        assert (found.database_url.get_secret_value(), found.redis_url.get_secret_value()) == (DATABASE, REDIS)
    assert database_url_from_environment() == DATABASE
    other = "postgresql://app@elsewhere/app"
    assert RelaySettings(database_url=other).database_url.get_secret_value() == other, "arguments go before"


@pytest.mark.parametrize("variable", ["DATABASE_URL", "REDIS_URL"])
def test_a_file_that_cannot_be_used_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, variable: str) -> None:
    for name, value in {"DATABASE_URL": DATABASE, "REDIS_URL": REDIS}.items():
        monkeypatch.setenv(name, value)
    empty, binary, file = tmp_path / "empty", tmp_path / "binary", f"{variable}_FILE"
    empty.write_text("\n")
    binary.write_bytes(b"\xff\xfe")

    def refusal(path: object) -> str:
        monkeypatch.setenv(file, str(path))
        with pytest.raises(SettingsError) as refused:
            RelaySettings()
        if variable == "DATABASE_URL":
            with pytest.raises(SettingsError, match=re.escape(str(refused.value))):
                database_url_from_environment()
        return str(refused.value)

    assert re.search(f"{variable} .*{file}", refusal(empty))
    monkeypatch.delenv(variable)
    for path, cause in {
        empty: "empty",
        binary: "text",
        tmp_path / "none": "No such file",
        tmp_path: "directory",
    }.items():
        assert re.match(f"{file}: .*'{re.escape(str(path))}'.*{cause}", refusal(path))
    assert "S3cr3t" not in refusal(f"redis://u:{PASSWORD}@h/0"), "a URL given as the path is redacted"
    monkeypatch.setenv(file, "")
    assert address_from_environment(variable) is None


def test_variables_of_other_programs_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"LANES": "a=3", "KEY_PREFIX": "theirs:", "SCHEMA_NAME": "theirs", "BATCH_ROWS": "3"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("CONSUMER_BATCH_SIZE", "7")
    addresses = {"database_url": DATABASE, "redis_url": REDIS}
    for found in (RelaySettings(**addresses), ConsumerSettings(**addresses)):
        assert (found.lanes, found.key_prefix, found.schema_name) == ({}, "", "public")


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("OUTBOX_BATCH_ROW", "OUTBOX_BATCH_ROWS"),
        ("OUTBOX_RETENTION_SECOND", "OUTBOX_RETENTION_SECONDS"),
        ("outbox_lane", "OUTBOX_LANES"),
        ("CONSUMER_CLAIM_SECS", "CONSUMER_CLAIM_SECONDS"),
        ("OUTBOX_CLAIM_SECONDS", "CONSUMER_CLAIM_SECONDS"),
        ("CONSUMER_KEYPREFIX", "OUTBOX_KEY_PREFIX"),
        ("OUTBOX_SOMETHING_ELSE", None),
    ],
)
def test_misspelled_variable_gets_a_suggestion(monkeypatch: pytest.MonkeyPatch, name: str, meant: str | None) -> None:
    monkeypatch.setenv(name, "1")
    assert unknown_variables(RelaySettings, ConsumerSettings) == {name: meant}


def test_valid_variables_are_not_reported_as_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    both: tuple[type[Settings], ...] = (RelaySettings, ConsumerSettings)
    for settings in both:
        for field in settings.model_fields:
            monkeypatch.setenv(settings.variable(field), "1")
    for name in (
        "OUTBOX_DATABASE_URL", "outbox_batch_rows", "CONSUMER_PORT", "OUTBOX_RELAY_SERVICE_HOST", "OUTBOXES",
        "OUTBOX_RELAY_PORT_80_TCP_ADDR", "OUTBOX_SERVICE_PORT_HTTP",
    ):  # fmt: skip
        monkeypatch.setenv(name, "1")
    assert unknown_variables(*both) == {}
    monkeypatch.setenv("CONSUMER_BATCH_SIZES", "1")
    assert unknown_variables(RelaySettings) == {}, "the other side's are not ours to judge"


def test_an_environment_error_names_the_variable_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_SCHEMA", "a;b")
    monkeypatch.setenv("OUTBOX_BATCH_ROWS", "x")
    with pytest.raises(SettingsError, match=r"OUTBOX_SCHEMA: .*; OUTBOX_BATCH_ROWS: "):
        settings()


def test_settings_are_frozen() -> None:
    with pytest.raises(ValidationError, match="frozen"):
        settings().batch_rows = 3


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://u@h/d",
        "postgres://u@h/d",
        "postgresql+psycopg://u@h/d",
        "postgresql+asyncpg://u@h/d",
        "host=h user=u dbname=d",
        "postgresql://u@h1,h2:5433/d?target_session_attrs=read-write",
    ],
)
def test_postgresql_url_forms_are_accepted(url: str) -> None:
    from psycopg.conninfo import conninfo_to_dict

    assert conninfo_to_dict(database_address(url))["dbname"] == "d"


def test_unescaped_at_sign_does_not_leak_the_password() -> None:
    with pytest.raises(SettingsError, match="%40") as raised:
        database_address("postgresql://u:se@cret@h/d")
    assert "cret" not in str(raised.value)
    for fine in ("postgresql://u:se%40cret@h/d", "postgresql://u@%2Frun%2Fa@b/d", "host=@abstract user=u dbname=d"):
        assert database_address(fine) == fine


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("redis://h:1/2", "redis://h:1/2"),
        ("rediss://h", "rediss://h"),
        ("unix:///run/x.sock", "unix:///run/x.sock"),
        ("valkey://:p@h", "redis://:p@h"),
        ("valkeys://h", "rediss://h"),
        ("redis+cluster://h", "redis+cluster://h"),
        ("valkey+cluster://u:p@h:1,h2/0", "redis+cluster://u:p@h:1,h2/0"),
        ("valkeys+sentinel://h/events", "rediss+sentinel://h/events"),
        (
            "rediss+sentinel://u:p@h:1,[::1]:2/events/3?sentinel_password=x",
            "rediss+sentinel://u:p@h:1,[::1]:2/events/3?sentinel_password=x",
        ),
    ],
)
def test_redis_url_forms_are_accepted(url: str, address: str) -> None:
    assert redis_address(url) == address


@pytest.mark.parametrize(
    ("url", "rule"),
    [
        ("redis+cluster://h/2", ".*database 0"),
        ("redis+cluster://h?db=2", ".*database 0"),
        ("redis+cluster://", "is not a Redis URL"),
        ("redis+cluster://h,,h2", "is not a Redis URL"),
        ("redis+cluster://h:port", "is not a Redis URL"),
        ("redis+cluster://u:p@h,u:p@h2:1", "is not a Redis URL"),
        ("redis+ring://h", "is not a Redis URL"),
        ("redis+sentinel://h", ".*service name"),
        ("redis+sentinel://h/events/x", ".*service name"),
        ("redis+sentinel://h/events/1/2", ".*service name"),
        ("redis://h/0?nonsense=1", ".*option"),
        ("redis+cluster://h?nonsense=1", ".*option"),
        ("redis+sentinel://h/events?nonsense=1", ".*option"),
        ("rediss://h/0?ssl_cert_reqs=maybe", ".*option"),
        ("redis://h/0?ssl_ca_certs=x", ".*option"),
        ("redis://h/0?protocol=x", "the option protocol"),
    ],
)
def test_redis_url_error_names_the_problem(url: str, rule: str) -> None:
    with pytest.raises(SettingsError, match=f"REDIS_URL: {rule}"):
        settings(redis_url=url)


def test_redis_url_is_parsed() -> None:
    found = RedisAddress.parse(
        "rediss+sentinel://u:p%40@a,[::1]:2/ev%2Fents/3?sentinel_username=s&socket_timeout=2&ssl_ca_certs=x"
    )
    assert (found.kind, found.hosts, found.service) == ("sentinel", (("a", 26379), ("::1", 2)), "ev/ents")
    tls = {"ssl_ca_certs": "x", "ssl_check_hostname": True, "connection_class": SSLConnection}
    assert found.options == {"username": "u", "password": "p@", "db": 3, "socket_timeout": 2.0} | tls
    assert found.sentinel_options == {"username": "s"} | tls, "the servers' password is not theirs"
    found = RedisAddress.parse("redis+cluster://:p@a,b:1")
    assert (found.kind, found.hosts, found.options) == ("cluster", (("a", 6379), ("b", 1)), {"password": "p"})
    found = RedisAddress.parse("unix:///x?db=3")
    assert (found.kind, found.hosts, found.options["path"], found.options["db"]) == ("server", (), "/x", 3)


def test_host_name_is_verified_unless_certificate_checks_are_off() -> None:
    """redis-py before 6 verifies host names only on request, and only with certificate verification."""
    for url, wanted in {"rediss://h": True, "rediss://h?ssl_cert_reqs=none": False, "redis://h": None,
                        "rediss+cluster://h": True, "rediss://h?ssl_check_hostname=no": False}.items():  # fmt: skip
        assert RedisAddress.parse(url).options.get("ssl_check_hostname") is wanted


def test_documented_urls_are_valid() -> None:
    page = (ROOT / "docs/operations/cluster.md").read_text()
    named = re.findall(r"^\| `(\w[\w+]*://\S+)` \|", page, re.MULTILINE)
    assert len(named) == 5
    assert [RedisAddress.parse(redis_address(url)).kind for url in named[3:5]] == ["cluster", "sentinel"]
    for url in named:
        assert redis_address(url.replace("redis", "valkey", 1)) == redis_address(url)


def test_dead_letters_outlive_their_ledger_rows() -> None:
    addresses: dict[str, Any] = {"database_url": "postgresql://h/d", "redis_url": "redis://h"}
    assert ConsumerSettings(**addresses).dead_letter_retention_days is None, "for ever"
    with pytest.raises(
        SettingsError, match="CONSUMER_DEAD_LETTER_RETENTION_DAYS is 29, CONSUMER_LEDGER_RETENTION_DAYS 30"
    ):
        ConsumerSettings(**addresses, dead_letter_retention_days=29)
    assert ConsumerSettings(**addresses, dead_letter_retention_days=30).dead_letter_retention_days == 30


@pytest.mark.parametrize(
    ("field", "url"),
    [
        ("database_url", f"postgresql://u:{PASSWORD}@h:port/d?nonsense=1"),
        ("database_url", f"mysql://u:{PASSWORD}@h/d"),
        ("database_url", f"password={PASSWORD} nonsense=1"),
        ("database_url", f"host=h password='{PASSWORD}"),
        ("redis_url", f"http://u:{PASSWORD}@h"),
        ("redis_url", f"redis://u:{PASSWORD}@h:port/0"),
        ("redis_url", f"redis://u:{PASSWORD}@h/0?socket_timeout=soon"),
        ("redis_url", f"redis://u:{PASSWORD}@h/0?nonsense=S3cr3t"),
        ("redis_url", f"redis+cluster://u:{PASSWORD}@h/3"),
        ("redis_url", f"redis+cluster://h,u:{PASSWORD}@h:port"),
        ("redis_url", f"redis+sentinel://u:{PASSWORD}@h"),
        ("redis_url", f"redis+sentinel://u:{PASSWORD}@h/x?sentinel_password=S3cr3t&x=1"),
    ],
)
def test_a_malformed_address_is_not_shown(field: str, url: str) -> None:
    with pytest.raises(SettingsError) as refused:
        settings(**{field: url})
    seen: BaseException | None = refused.value
    while seen is not None:
        if seen is refused.value or not refused.value.__suppress_context__:
            assert "S3cr3t" not in f"{seen} {seen!r}"
        seen = seen.__cause__
    assert field.upper() in str(refused.value)


def test_settings_never_display_passwords() -> None:
    made = settings(database_url=f"postgresql://u:{PASSWORD}@h/d", redis_url=f"redis://:{PASSWORD}@h/0")
    for shown in (str(made), repr(made), f"{made}", str(made.model_dump()), made.model_dump_json()):
        assert "S3cr3t" not in shown
    assert PASSWORD in made.database_url.get_secret_value()
    assert pickle.loads(pickle.dumps(made)) == made  # noqa: S301 - ours, for multiprocessing


@pytest.mark.parametrize(
    "name", ["public", "tenant_a", "TenantA", "tenant-a", "select", "té", "a b", "a.b", "1a", "ü" * 31]
)
def test_valid_schema_names_are_accepted(name: str) -> None:
    assert check_schema(name) == name


@pytest.mark.parametrize(
    "name",
    [
        'x"; DROP TABLE accounts; -- ', "x'); SELECT pg_sleep(5)--", "", " a", "a\n", "a;b", "a'b", 'a"b', "a%b", "a:b",
        "a{s}b", "a\x00", "pg_catalog", "PG_x", "n" * 64, "ü" * 32, None, 7,
    ],
)  # fmt: skip
def test_invalid_schema_names_are_rejected(name: Any) -> None:
    with pytest.raises(SettingsError, match="schema: "):
        check_schema(name)


@pytest.mark.parametrize("prefix", ["t{x}:", "{}", "a b", "a\n", "x" * 101, 5])
def test_jobs_reject_invalid_key_prefixes(prefix: Any) -> None:
    with pytest.raises(SettingsError, match="prefix: must match"):
        jobs.enqueue("redis://127.0.0.1:1", prefix=prefix)
    with pytest.raises(SettingsError, match="prefix: must match"):
        jobs.state("redis://127.0.0.1:1", "mail", uuid.uuid4(), prefix=prefix)


def test_consumer_database_with_two_schemas_is_refused() -> None:
    urls = {"database_url": "postgresql://unused/db", "redis_url": "redis://unused"}
    with pytest.raises(SettingsError, match="several schema options"):
        DashboardSettings(**urls, dashboard_consumer_databases="postgresql://unused/a?schema=x&schema=y")
