"""Settings in the forms that other tools and drivers use."""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from psycopg.conninfo import conninfo_to_dict

import outbox.cli
from consumer.settings import ConsumerSettings
from outbox.cli import commands
from outbox.errors import SettingsError
from outbox.settings import RelaySettings, database_address, database_url_from_environment, redis_address
from outbox.settings.env_file import load_environment
from outbox.settings.redis_url import RedisAddress
from outbox.text import redaction

URLS: dict[str, Any] = {"database_url": "postgresql://h/d", "redis_url": "redis://h"}


@pytest.fixture(autouse=True)
def _isolated(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("outbox.settings.validation.remember", lambda password: None)
    with mock.patch.dict(os.environ, clear=True):
        yield


def passwords() -> Iterator[str]:
    separators = ["", *"/?#@%:[]&=, '\"\\é", "://", "?x="]
    for start, first, second in itertools.product(("Zk3", "731", ""), separators, separators):
        yield f"{start}{first}Qv9{second}Wy2"


@pytest.mark.long
@pytest.mark.parametrize("tail", ["", "?application_name=a@b"])
def test_postgresql_password_is_parsed_whole_or_rejected_unseen(tail: str) -> None:
    for password in passwords():
        try:
            found, message = conninfo_to_dict(database_address(f"postgresql://u:{password}@h:1/d{tail}")), ""
        except SettingsError as error:
            found, message = {}, str(error)
        if message:
            assert "%40" in message, password
            assert not any(part in message for part in ("Zk3", "731", "Qv9", "Wy2")), password
        else:
            assert (found["password"], found["host"], found["port"], found["dbname"]) == (password, "h", "1", "d")


def test_redis_password_is_parsed_whole_or_rejected_unseen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RedisAddress, "_checked", lambda self: self)  # slow, and concerns only options
    for password in passwords():
        try:
            found, message = RedisAddress.parse(redis_address(f"redis://:{password}@h:1/2")).options, ""
        except SettingsError as error:
            found, message = {}, str(error)
        if message:
            assert "%2F" in message, password
            assert not any(part in message for part in ("Zk3", "731", "Qv9", "Wy2")), password
        else:
            assert found == {"password": password, "host": "h", "port": 1, "db": 2}


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://u:Qv9/d",
        "postgresql://u@server:Qv9@h/d",
        "postgresql://h/d?password=a&Qv9=b",
        "postgresql://u:Qv9%ff@h/d",
        "host=h password=a Qv9=b",
        "redis://:Qv9",
        "redis://h?password=a&Qv9=b",
    ],
)
def test_damaged_url_is_rejected_without_its_password(url: str) -> None:
    with pytest.raises(SettingsError) as raised:
        (redis_address if url.startswith("redis") else database_address)(url)
    assert "qv9" not in str(raised.value).lower()


def test_unregistered_password_with_a_slash_is_redacted() -> None:
    assert redaction.redact("at postgresql://u:Zk3/Qv9'x@h/d") == "at postgresql://u:***@h/d"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("ssl=require", {"sslmode": "require"}),
        ("ssl=false", {"sslmode": "disable"}),
        ("sslmode=verify-full&ssl=true", {"sslmode": "verify-full"}),
        ("pgbouncer=true&connection_limit=1&schema=public", {}),
        ("prepared_statement_cache_size=0&timeout=4", {"connect_timeout": "4"}),
        ("options=-csearch_path=a", {"options": "-csearch_path=a"}),
        ("user=me@server", {"user": "me@server"}),
        ("host=a:1&host=b:2", {"host": "a,b", "port": "1,2"}),
    ],
)
def test_options_of_other_drivers_are_translated(query: str, expected: dict[str, str]) -> None:
    address = database_address(f"postgresql+asyncpg://h:5/d?{query}")
    assert conninfo_to_dict(address) == {"host": "h", "port": "5", "dbname": "d"} | expected
    assert database_address(address) == address


@pytest.mark.parametrize(
    ("field", "url", "cause"),
    [
        ("database_url", "postgresql://u:p@h/d?sslmod=require", "option sslmod "),
        ("database_url", "postgresql://h/d?schema=shop", "OUTBOX_SCHEMA"),
        ("redis_url", "redis://h?db=1&retries=3", "option retries "),
        ("redis_url", "redis://h?socket_timeout=soon", "option socket_timeout "),
        ("redis_url", "redis://h?ssl_cert_reqs=none", "rediss://"),
    ],
)
def test_unsupported_option_is_named(field: str, url: str, cause: str) -> None:
    with pytest.raises(SettingsError, match=cause):
        RelaySettings(**URLS | {field: url})


def test_tls_options_of_other_redis_clients_are_translated() -> None:
    assert redis_address("rediss://h/0?ssl_cert_reqs=CERT_NONE") == "rediss://h/0?ssl_cert_reqs=none"
    assert redis_address("redis://h/0?ssl=True&ssl_cert_reqs=CERT_REQUIRED") == "rediss://h/0?ssl_cert_reqs=required"


@pytest.mark.parametrize(("text", "seconds"), [("30s", 30), ("5m", 300), ("250ms", 0.25), ("1h 30min", 5400), ("2", 2)])
def test_durations(text: str, seconds: float) -> None:
    os.environ.update(CONSUMER_CLAIM_SECONDS=text, CONSUMER_LEDGER_RETENTION_DAYS="6w", OUTBOX_RETENTION_SECONDS="1.5h")
    settings = ConsumerSettings(**URLS)
    assert (settings.claim_seconds, settings.ledger_retention_days) == (seconds, 42)
    assert RelaySettings(**URLS).retention_seconds == 5400


@pytest.mark.parametrize("text", ["5M", "1,5d", "-5d", "d", "36h"])
def test_invalid_duration_names_the_unit(text: str) -> None:
    with pytest.raises(SettingsError, match=r"CONSUMER_LEDGER_RETENTION_DAYS: .*number of days"):
        ConsumerSettings(**URLS, ledger_retention_days=text)


@pytest.mark.parametrize("form", ['"{}"', "'{}'\r", "\ufeff{}\r\n", " {} "])
def test_quotes_and_line_endings_are_removed(form: str) -> None:
    values = {"DATABASE_URL": "postgresql://h/d", "REDIS_URL": "redis://h", "OUTBOX_LANES": "a=2", "OUTBOX_SCHEMA": "s"}
    values |= {"OUTBOX_STRICT": "true", "OUTBOX_HTTP_PORT": ""}
    os.environ.update({name: form.format(value) for name, value in values.items()})
    assert RelaySettings() == RelaySettings(**URLS, lanes={"a": 2}, schema_name="s", strict=True, http_port=None)


def test_libpq_variables_replace_the_url() -> None:
    os.environ["PGHOST"] = "h"
    assert conninfo_to_dict(database_url_from_environment()) == {}


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_env_files(tmp_path: Path, encoding: str, newline: str) -> None:
    (tmp_path / "a").write_text("A=1\nexport B='é\nè' # note\nC=file\nD=first", encoding, newline=newline)
    (tmp_path / "b").write_text("D=${A}2\n", encoding, newline=newline)
    os.environ["C"] = "environment"
    load_environment([tmp_path / "a", tmp_path / "b"])
    assert [os.environ[name] for name in "ABCD"] == ["1", "é\nè", "environment", "12"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_env_file_in_another_encoding_is_refused(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "a").write_text("A=café\n", encoding)
    with pytest.raises(SettingsError, match="save the file as UTF-8"):
        load_environment([tmp_path / "a"])


@pytest.mark.parametrize(
    "line", [b'B="Qv9', b"B: Qv9", b"redis://:Qv9@h", b"B=Qv9\xe9", b"B=Qv9\0", b"\xef\xbb\xbfB=Qv9"]
)
def test_malformed_env_file_line_is_located_but_not_shown(tmp_path: Path, line: bytes) -> None:
    (tmp_path / "a").write_bytes(b"A=1\n\n" + line)
    with pytest.raises(SettingsError, match="line 3 ") as raised:
        load_environment([tmp_path / "a"])
    assert "Qv9" not in str(raised.value)


@pytest.mark.parametrize("arguments", ["--env-file {} acl", "acl --env-file {}", "acl --env-file={}"])
def test_env_file_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], arguments: str
) -> None:
    (tmp_path / "a").write_text("OUTBOX_KEY_PREFIX=shop:\n")
    monkeypatch.setattr(sys, "argv", ["outbox", *arguments.format(tmp_path / "a").split()])
    for process_wide in ("tune_gc", "redact_standard_error"):
        monkeypatch.setattr(commands, process_wide, lambda: None)
    with pytest.raises(SystemExit, match="0"):
        outbox.cli.main()
    assert "~shop:{" in capsys.readouterr().out


def test_decomposed_accents_in_a_schema_name_are_explained() -> None:
    with pytest.raises(SettingsError, match=r"OUTBOX_SCHEMA: .*NFC"):
        RelaySettings(**URLS, schema_name="cafe\u0301")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CLAIM_SECONDS", "1.200"),
        ("CLAIM_SECONDS", "1.200s"),
        ("BATCH_SIZE", "2.000"),
        ("LEDGER_RETENTION_DAYS", "1.000"),
        ("PREPARE_THRESHOLD", "1.000"),
    ],
)
def test_number_with_two_valid_readings_is_rejected(name: str, value: str) -> None:
    os.environ[f"CONSUMER_{name}"] = value
    with pytest.raises(SettingsError, match=f"CONSUMER_{name}: {value} is ambiguous"):
        ConsumerSettings(**URLS)


@pytest.mark.parametrize(
    ("field", "value", "expected"),
    [
        ("claim_seconds", "0.125", 0.125),
        ("claim_seconds", "1.2", 1.2),
        ("claim_seconds", "1.1250", 1.125),
        ("claim_seconds", "1200.500", 1200.5),
        ("claim_seconds", 1.125, 1.125),
        ("block_seconds", "1.500", 1.5),  # 1500 is out of range
        ("key_prefix", "1.200", "1.200"),
    ],
)
def test_value_with_one_valid_reading_is_accepted(field: str, value: object, expected: object) -> None:
    assert getattr(ConsumerSettings(**URLS, **{field: value}), field) == expected
