"""The users that `outbox acl` prints: everything works under them, on every server, and nothing else does."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import redis
from typer.testing import CliRunner

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, doctor, record
from outbox.cli import app
from outbox.embedded import ValkeyServer, redis_servers
from outbox.metrics import Metrics
from outbox.transport.redis import acl
from pytest_outbox import missing
from tests.support.relay_harness import TOPIC, RelayHarness, clerk, drain, ledger
from tests.support.snippets import shown

QUEUE = f"queue/{TOPIC}"


def printed(*arguments: str, **environment: str) -> list[list[str]]:
    """The commands, in words."""
    done = CliRunner().invoke(app, ["acl", *arguments], env=environment)
    assert done.exit_code == 0, done.output
    return [line.split() for line in done.stdout.splitlines()]


@pytest.mark.parametrize("topics", [[], [TOPIC, QUEUE]], ids=["all", "named"])
@pytest.mark.parametrize("name", sorted(redis_servers()))
def test_generated_users_are_denied_no_required_command(
    name: str, topics: list[str], database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    server = own_valkey(name)
    admin: Any = redis.Redis.from_url(server.url)
    for _ in range(2):  # again does no harm
        for command in printed(*topics, OUTBOX_KEY_PREFIX="shop:"):
            admin.execute_command(*command)
            admin.execute_command("ACL", "SETUSER", command[2], ">pw")

    def url(user: str) -> str:
        return server.url.replace("://", f"://outbox_{user}:pw@")

    with RelayHarness(database_url, url("relay"), "shop:", client=admin) as bench:
        ids = bench.write(5)
        with bench.connect() as connection:
            record(connection, *(Job(queue=TOPIC, type="credited", payload=n) for n in range(5)))
        relay = bench.relay(trim_seconds=0.001)
        assert drain(relay).published == 10
        bench.make_tables()
        for consumer in (ledger, clerk):
            work(bench, consumer, url("consumer"))
        drain(relay)
        assert len(bench.effects()) == 10

        def run(who: str, command: Any, *arguments: str) -> str:
            where = {"DATABASE_URL": database_url, "REDIS_URL": url(who), "OUTBOX_KEY_PREFIX": "shop:"}
            done = CliRunner().invoke(command, arguments, env=where)
            assert done.exit_code == 0, (who, arguments, done.output)
            return done.output

        assert "1 relays" not in run("monitor", app, "status")
        assert TOPIC in run("monitor", app, "queues")
        assert "applied" in run("monitor", app, "trace", ids[0])
        assert "completed" in run("monitor", consumer_app, "jobs", "list", TOPIC, "--status", "completed")
        run("relay", app, "replay", "--topic", TOPIC, "--group", ledger.name, "--yes")
        work(bench, ledger, url("consumer"))
        assert bench.effects() == Counter(dict.fromkeys(bench.effects(), 1))
        assert set(ids) < bench.effects().keys()
        settings = ConsumerSettings(database_url=database_url, redis_url=url("consumer"), key_prefix="shop:")
        for each in (bench.settings(), settings):
            assert b'outbox_server_up{server="redis"} 1.0' in Metrics(each).render()[0]
        assert refused(admin) == set()
        findings = doctor.examine(bench.settings()) + consumer_doctor.examine(ledger, settings)
        wrong = [found.what for found in findings if found.level != "ok" and "refused" in found.what + found.code]
        assert wrong == []
        assert {found.level for found in findings if found.code in ("redis-rights", "redis-info")} == {"ok"}
        assert refused(admin) == {"config|get", "command|info"}, "which the doctors do without"
        run("relay", app, "drop-group", ledger.name, "--yes", "--force")
    admin.close()


def refused(admin: Any) -> set[str]:
    """Commands and keys that somebody tried in vain since the last time; redis-py says its name unasked."""
    found = {entry["object"] for entry in admin.acl_log()} - {"client|setinfo"}
    admin.acl_log_reset()
    return found


def work(bench: RelayHarness, consumer: Consumer, redis_url: str) -> None:
    given: dict[str, Any] = {"database_url": bench.database_url, "redis_url": redis_url, "key_prefix": bench.prefix}
    worker = Worker(consumer, ConsumerSettings(**given, block_seconds=0.05))
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()


#: What a user is not to do, on a stream `payments` of ours.
REFUSED = {
    "relay": ["XREADGROUP GROUP g c STREAMS {payments} >", "XADD {customers} * a 1", "SET session 1"],
    "consumer": ["XADD {payments} * a 1", "XGROUP DESTROY {payments} g", "XREADGROUP GROUP g c STREAMS {customers} >"],
    "monitor": [
        "XADD {payments} * a 1",
        "XACK {payments} g 0-1",
        "XTRIM {payments} MAXLEN 0",
        "XRANGE {customers} - +",
        "HSET {payments}:relay batch 1",
    ],
}
EVERYONE = [
    "FLUSHALL",
    "CONFIG GET requirepass",
    "ACL LIST",
    "KEYS *",
    "GET session",
    "DEL {payments}",
    "XRANGE {payments2} - +",
]


def test_users_cannot_run_commands_of_other_roles(own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    admin: Any = redis.Redis.from_url(server.url)
    for command in printed("payments"):
        admin.execute_command(*command)
        admin.execute_command("ACL", "SETUSER", command[2], ">pw")
        with redis.Redis.from_url(server.url.replace("://", f"://{command[2]}:pw@")) as there:
            for wish in [*REFUSED[command[2].removeprefix("outbox_")], *EVERYONE]:
                with pytest.raises(redis.exceptions.NoPermissionError):
                    there.execute_command(*wish.split())
                with pytest.raises(
                    redis.exceptions.ResponseError, match="ACL|NOPERM|can't access|permission|not allowed"
                ):
                    name, *rest = wish.split()
                    there.eval(f"return redis.call('{name}', unpack(ARGV))", 0, *rest)
    admin.close()


def test_all_script_commands_are_allowed() -> None:
    """A script that gets a new command must not fail half-way for those who have such users."""
    folder = Path(acl.__file__).parents[1]
    allowed = {kind: {rule[1:] for rule in rules if rule[0] == "+"} for _, _, kind, *rules in printed()}
    scripts = list(folder.rglob("*.lua"))
    assert scripts
    for script in scripts:
        called = re.findall(r"call\('([A-Z]+)'(?:, '([A-Z]+)')?", script.read_text())
        assert called or script.name == "queue_hold.lua"
        names = {"|".join(filter(None, words)).lower() for words in called}
        who = "outbox_consumer" if script.name in ("hold.lua", "queue_claim.lua") else "outbox_relay"
        assert names <= allowed[who], script.name


def test_documented_commands_create_users(own_valkey: Callable[..., ValkeyServer], tmp_path: Path) -> None:
    shutil.which("redis-cli") or missing("no redis-cli: apt-get install redis-tools")
    server = own_valkey()
    with redis.Redis.from_url(server.url) as admin:
        admin.config_set("requirepass", "S3cr3t")
    (tmp_path / "admin-password").write_text("S3cr3t\n")
    script = shown("docs/operations/roles.md", "users").replace(
        "-h redis.example.com", f"-p {urlsplit(server.url).port}"
    )
    done = subprocess.run(
        ["bash", "-ec", re.sub(r"^\$ ", "", script, flags=re.MULTILINE)],
        env=os.environ | {"RELAY_PASSWORD": "pw #1", "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    *answers, saved = done.stdout.split("\n", 4)
    assert (answers, "ACL file" in saved) == (["OK"] * 4, True), done
    with redis.Redis.from_url(server.url, username="outbox_relay", password="pw #1") as relay:
        assert relay.info("memory")


def test_passwords_are_preserved(own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    admin: Any = redis.Redis.from_url(server.url)
    for number in range(2):
        for command in printed("payments", "--prefix", "crm"):
            admin.execute_command(*command)
        if not number:
            admin.execute_command("ACL", "SETUSER", "crm_relay", ">pw")
    with redis.Redis.from_url(server.url.replace("://", "://crm_relay:pw@")) as there:
        assert there.info("memory")
    admin.close()


@pytest.mark.parametrize("arguments", [["a b"], ["{a}"], ["*"], ["--prefix", "a b"], ["queue/a:b"]])
def test_o_94_names_that_inject_rules_are_rejected(arguments: list[str]) -> None:
    done = CliRunner().invoke(app, ["acl", *arguments])
    assert done.exit_code != 0
    assert done.stdout == ""
