"""Password redaction."""

from __future__ import annotations

import json
import re
import time
from urllib.parse import quote, quote_plus

import pytest
import redis
from redis.exceptions import ResponseError
from sqlalchemy import make_url

from consumer.processing.failures.errors import brief
from outbox.settings import database_address, redis_address
from outbox.text import redaction
from outbox.text.redaction import redact, remember
from outbox.transport.redis.servers import translated

PASSWORD = "S3cr3t!%40"
URL = f"postgresql://u:{quote(PASSWORD, safe='')}@h/d"


@pytest.fixture(autouse=True)
def _nothing_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redaction, "_known", {})
    monkeypatch.setattr(redaction, "_pattern", None)


@pytest.mark.parametrize(
    "address",
    [
        lambda: database_address(URL),
        lambda: database_address(f"host=h password={PASSWORD}"),
        lambda: database_address(f"host=h sslpassword='{PASSWORD}'"),
        lambda: redis_address(f"redis://:{quote(PASSWORD, safe='')}@h/0"),
        lambda: redis_address(f"redis+sentinel://h/x?sentinel_password={quote(PASSWORD, safe='')}"),
    ],
)
def test_registered_password_is_redacted_in_every_encoding(address: object) -> None:
    texts = [
        f"it is {PASSWORD}, they say",
        f"x{PASSWORD}x",
        quote(PASSWORD),
        quote_plus(PASSWORD),
        quote(PASSWORD + "/", safe="").replace("2F", "2f"),
        repr(PASSWORD),
        repr(PASSWORD.encode()),
        json.dumps({"pw": PASSWORD}),
        "S3cr3t!%2540",
    ]
    assert all("S3cr3t" in redact(text) for text in texts), "the secret is not registered yet"
    address()  # type: ignore[operator]
    assert [text for text in texts if "S3cr3t" in redact(text)] == []


def test_environment_password_is_redacted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    database_address("postgresql://u@h/d")
    assert redact(PASSWORD) == "***"


@pytest.mark.parametrize("password", ["a\"b\\c'd é ü/+", "line\nbreak", "\N{KEY}-of-the-house", ("x" * 50 + "|.*")])
def test_escaped_characters_are_redacted(password: str) -> None:
    remember(password)
    for text in (password, repr(password), json.dumps(password), quote(password, safe=""), quote_plus(password)):
        assert redact(text).strip("\"'") == "***"


def test_common_words_are_redacted_only_in_password_positions() -> None:
    for word in ("outbox", "postgres", "a", "", None):
        remember(word)
    assert redact("outbox tables of postgres") == "outbox tables of postgres"
    assert redact("postgresql://outbox:outbox@postgres/outbox") == "postgresql://outbox:***@postgres/outbox"


@pytest.mark.parametrize(
    ("text", "left"),
    [
        ("redis://:S3@h:1/0 is down", "redis://:***@h:1/0 is down"),
        ("postgresql+psycopg://u:p@S3@h/d", "postgresql+psycopg://u:***@h/d"),
        ("host=h password=S3 user=u", "host=h password=*** user=u"),
        ("host=h password='it''s \\' S3' user=u", "host=h password=*** user=u"),
        ("redis://h/0?password=S3&db=1", "redis://h/0?password=***&db=1"),
        ("Connection(host='h', password='S3', db=0)", "Connection(host='h', password=***, db=0)"),
        ("{'password': 'S3', 'db': 0}", "{'password': ***, 'db': 0}"),
        ('{"PASSWORD": "S\\"3"}', '{"PASSWORD": ***}'),
        ("PGPASSWORD=S3", "PGPASSWORD=***"),
    ],
)
def test_unregistered_passwords_are_redacted_by_position(text: str, left: str) -> None:
    assert redact(text) == left


@pytest.mark.parametrize(
    "text",
    [
        'password authentication failed for user "shop"', "http://h:8080/users/me@example.com", "mail to a@b.c: failed",
        "redis://h:6379/0", "password: must be given", "postgresql://u@h/d",
    ],
)  # fmt: skip
def test_other_texts_stay_as_they_are(text: str) -> None:
    remember(PASSWORD)
    assert redact(text) == text


@pytest.mark.long
def test_redaction_does_not_backtrack_excessively() -> None:
    remember(PASSWORD)
    started = time.thread_time()
    for part in ("://a:", "password='", "password=", "password", "'", "\\", "://", "S3cr3t!", " ", "%"):
        redact(part * 20_000)
    assert time.thread_time() - started < 5


def test_passwords_in_library_errors_and_reprs_are_redacted() -> None:
    """Covers errors and reprs from the servers, redis-py and SQLAlchemy."""
    output = "unknown command 'AUTH', with args beginning with: 'default' 'S3cr3t!%40' "
    redis_address(f"redis://:{quote(PASSWORD, safe='')}@h/0")
    assert "S3cr3t" not in str(translated(ResponseError(output)))
    pool = redis.Redis.from_url(f"redis://:{quote(PASSWORD, safe='')}@h/0").connection_pool
    for shown in (repr(pool), str(pool.connection_kwargs), make_url(URL).render_as_string(hide_password=False), URL):
        assert "S3cr3t" not in brief(ValueError(shown)) + redact(shown)
    long = brief(ValueError("x" * (500 - 4) + PASSWORD))
    assert not re.search("S3?c?$", long), "nor its beginning, where the text is cut"
