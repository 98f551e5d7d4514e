"""DATABASE_URL has the meaning that it has for the driver that its scheme names."""

from __future__ import annotations

import random
from typing import Any

import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import URL, make_url
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg

from outbox.errors import SettingsError
from outbox.settings import database_address


@pytest.fixture(autouse=True)
def _forget_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.settings.validation.remember", lambda password: None)


def parameters(url: str) -> dict[str, Any]:
    address = database_address(url)
    assert database_address(address) == address, "an address is normalized again for each connection"
    return conninfo_to_dict(address)


def sqlalchemy_parameters(url: str) -> dict[str, str]:
    dialect: Any = PGDialect_psycopg
    found = dialect().create_connect_args(make_url(url))[1]
    return {name: str(value) for name, value in found.items() if name != "context"}


def random_url(rng: random.Random) -> str:
    def text() -> str:
        return f"a{''.join(rng.choices(' +%@:/?#&=,[]é2B', k=rng.randrange(6)))}z"

    query: dict[str, Any] = {name: text() for name in ("options", "application_name", "sslkey") if rng.random() < 0.5}
    hosts = rng.choices(["a", "b.example", "10.0.0.1", "/run/my db"], k=rng.randint(1, 3))
    ports = rng.choices(["1", "5433"], k=len(hosts))
    query |= rng.choice(
        [
            {},
            {"host": [host + rng.choice(["", ":", ":1", ":5433"]) for host in hosts]},
            {"host": ",".join(hosts), "port": ",".join(ports)},
            {"host": ",".join(hosts), "port": ports},
        ]
    )
    user, password, database = (rng.choice([None, text()]) for _ in range(3))
    host, port = rng.choice([(None, None), ("h", None), ("h", 5), ("::1", 5)])
    url = URL.create("postgresql+psycopg", user, password, host, port, database, query)
    return url.render_as_string(hide_password=False)


@pytest.mark.long
def test_urls_that_sqlalchemy_writes_keep_their_meaning() -> None:
    rng = random.Random(0)
    for _ in range(2000):
        url = random_url(rng)
        assert parameters(url) == sqlalchemy_parameters(url), url


@pytest.mark.parametrize("scheme", ["postgresql", "postgresql+psycopg"])
@pytest.mark.parametrize(
    "rest",
    [
        "h/d?options=-c+statement_timeout%3D5",
        "h/d?options=-c+timezone%3DEtc%2FGMT%2B3+-c+search_path%3Da",
        "h/d?options=-csearch_path%3Da+--statement_timeout%3D5",
        "h/d?options=-c statement_timeout=5",
        "u:a+b c@h/my db+1",
        "u@/d?host=a:1&host=b&host=c:3",
    ],
)
def test_sqlalchemy_forms_need_no_driver_name(scheme: str, rest: str) -> None:
    assert parameters(f"{scheme}://{rest}") == sqlalchemy_parameters(f"{scheme}://{rest}")


@pytest.mark.parametrize(
    "rest",
    [
        "u:a+b@h/d+e",
        "h/d?password=a+b&application_name=c++&sslkey=/a+b",
        "h/d?options=-ctimezone%3DEtc/GMT+3",
        "h/d?options=-c%20timezone%3DEtc/GMT+3",
        "h/d ?application_name= a &sslmode=require",
        "h:5/d?host=a&host=b",
        "h/d?host=a,b&port=1&port=2",
        "/d?host=::1",
        "/d?host=/run/a:1",
        "/d?host=/cloudsql/project:region:instance",
        "h/d?ssl=true",
    ],
)
def test_libpq_urls_keep_their_meaning(rest: str) -> None:
    assert parameters(f"postgresql://{rest}") == conninfo_to_dict(f"postgresql://{rest}")


def test_port_option_applies_to_hosts_without_a_port() -> None:
    assert parameters("postgresql+psycopg://?host=a:1&host=b&port=2") == {"host": "a,b", "port": "1,2"}


@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("ssl=true", "verify-full"),
        ("ssl=TRUE", "verify-full"),
        ("ssl=", "verify-full"),
        ("ssl", "verify-full"),
        ("ssl=false", "prefer"),
        ("ssl=true&sslmode=require", "require"),
        ("sslmode=verify-ca&ssl=false", "verify-ca"),
    ],
)
def test_jdbc_ssl_option(query: str, mode: str) -> None:
    assert parameters(f"jdbc:postgresql://h/d?{query}") == {"host": "h", "dbname": "d", "sslmode": mode}


def test_jdbc_plus_sign_is_a_space() -> None:
    assert parameters("jdbc:postgresql://h/d?ApplicationName=a+b%2B")["application_name"] == "a b+"


def test_jdbc_sslfactory_is_rejected_with_its_replacements() -> None:
    with pytest.raises(SettingsError, match=r"option sslfactory .*sslrootcert.*sslmode=require"):
        database_address("jdbc:postgresql://h/d?ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory")
