"""`outbox record-rows` keeps pace with the slowest running consumer.

The test decides what happens during each of the command's waits, so no result depends on time.
"""

import secrets
import shlex

import pytest

import consumer.cli
from consumer import Consumer, Order
from outbox.cli import app
from outbox.operations import record_rows
from outbox.retry import Stop
from outbox.transport.redis import acl
from tests.support import cached_cli
from tests.support.copies import Services

pytestmark = pytest.mark.long

ROWS = 20
MAX_BACKLOG = 6
FALLBACK = "no consumer's backlog is known, so recording up to 2,000 rows per second"


class Waits(Stop):
    """Runs `action` in place of each poll interval, and skips the intervals of a fixed rate."""

    def __init__(self, action):
        super().__init__()
        self._action = action
        self.polls = 0
        self.rate_intervals = 0

    def wait(self, seconds):
        if seconds == record_rows._POLL_SECONDS:
            self.polls += 1
            assert self.polls < 500, "the run does not end"
            self._action()
        else:
            self.rate_intervals += 1
        return self.is_set()


class Site(Services):
    """A catalog whose products have not been recorded yet."""

    def begin(self, *names, **relay_options):
        """Start a relay and consumers, and return them once they have handled a change."""
        self.handled = {}
        self.create(ROWS)
        relay = self.relay(**relay_options)
        workers = [self.consumer(name) for name in names]
        self.change(1)
        self.until(lambda: all(self.handled.values()))
        self.run_for(6)  # the relay declares the groups, and the workers report
        return relay, *workers

    def consumer(self, name, topic="products"):
        handled = self.handled.setdefault(name, [])
        reader = Consumer(name, topics=[topic], start="earliest")
        reader.on("product.saved", order=Order.ANY)(lambda event, session: handled.append(event.key))
        return self.worker(reader)

    def change(self, rows):
        self.catalog.execute("UPDATE products SET cents = cents + 1 WHERE id <= %s", (rows,))

    def backlog(self, name):
        return self.catalog.value("SELECT count(*) FROM outbox") - len(self.handled[name])

    def advance(self):
        self.run_for(1)

    def record_rows(self, *options, on_poll=None, **variables):
        """Run the command. By default, it is interrupted as soon as it has to wait."""
        self.waits = Waits(on_poll or self.interrupt)
        environment = {"DATABASE_URL": self.catalog.url, "REDIS_URL": self.redis_url, "OUTBOX_KEY_PREFIX": self.prefix}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("outbox.cli.record_rows.signal_flag", lambda: self.waits)
            arguments = ["record-rows", "products", "--yes", *options]
            return cached_cli.invoke(app, arguments, env=environment | variables, catch_exceptions=False)

    def interrupt(self):
        self.waits.set()


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(record_rows, "_MAX_BACKLOG", MAX_BACKLOG)
    monkeypatch.setattr(record_rows, "_PACED_PAGE_ROWS", 2)
    monkeypatch.setattr(record_rows, "_PAGE_ROWS", 4)
    monkeypatch.setattr(record_rows, "_QUIET_SECONDS", 0)


@pytest.fixture
def site(migrated_databases, own_valkey):
    with Site(migrated_databases("outbox"), migrated_databases("consumer"), own_valkey().url, "shop:") as site:
        yield site


def assert_finished(result):
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (0, f"{ROWS} rows recorded"), result.output


@pytest.mark.parametrize(
    "relay_options", [{}, {"lanes": {"products": 3}, "name": "eu"}], ids=["one stream", "lanes of a named outbox"]
)
def test_backlog_of_the_slowest_consumer_stays_within_the_limit(site, caplog, relay_options):
    relay, fast, slow = site.begin("fast", "slow", **relay_options)
    backlogs = []

    def on_poll():
        backlogs.append(site.backlog("slow"))
        site.loops = [relay, fast, slow] if site.waits.polls % 4 == 0 else [relay, fast]
        site.advance()

    result = site.record_rows(on_poll=on_poll)
    assert_finished(result)
    assert max(*backlogs, site.backlog("slow")) == MAX_BACKLOG
    assert caplog.text.count("waiting for consumer slow") == 1
    assert "`outbox status`" in caplog.text  # a failing consumer looks like a slow one
    assert FALLBACK not in result.stderr
    assert site.waits.rate_intervals == 0


@pytest.mark.parametrize("stage", ["unsealed", "sealed", "published"])
def test_earlier_backlog_counts_at_every_stage(site, caplog, stage):
    relay, _ = site.begin("store")
    [marker_key] = site.redis.keys("shop:{products}:relay")
    stored = {key: site.redis.dump(key) for key in (marker_key, "shop:{products}")}
    site.change(MAX_BACKLOG)
    site.loops = [relay]
    if stage != "unsealed":
        site.advance()
    if stage == "sealed":
        for key, value in stored.items():
            site.redis.restore(key, 0, value, replace=True)
    result = site.record_rows()
    assert result.exit_code == 1
    assert "stopped after 0 rows; resume with: outbox record-rows products --yes" in result.stderr
    assert ("waiting for consumer store" if stage == "published" else "waiting for the relay") in caplog.text


@pytest.mark.parametrize("change", ["stops", "is paused", "leaves the topic"])
def test_consumer_that_no_longer_reads_does_not_block_the_run(site, change):
    _, worker = site.begin("store")

    def on_poll():
        if site.waits.polls > 1:
            site.advance()
        elif change == "is paused":
            environment = {"DATABASE_URL": site.store.url}
            assert cached_cli.invoke(consumer.cli.app, ["pause", "store"], env=environment).exit_code == 0
        else:
            site.stop(worker)
            if change == "leaves the topic":
                site.consumer("store", topic="orders")

    result = site.record_rows(on_poll=on_poll)
    assert_finished(result)
    assert site.backlog("store") > MAX_BACKLOG
    assert result.stderr.count(f"{FALLBACK}. Cause: Redis shows no running consumer of topic products") == 1


def test_consumer_that_starts_during_the_run_is_waited_for(site, caplog):
    site.begin("first")

    def on_poll():
        if site.waits.polls == 1:
            late = site.consumer("late")
            site.until(lambda: site.handled["late"])
            site.loops.remove(late)
        site.advance()
        if "waiting for consumer late" in caplog.text:
            site.interrupt()

    assert site.record_rows(on_poll=on_poll).exit_code == 1


@pytest.mark.parametrize("moment", ["before", "during"])
def test_run_keeps_pace_after_redis_has_lost_its_data(site, moment):
    site.begin("store")
    backlogs = []

    def lose_data():
        site.redis.flushall()
        site.run_for(6)

    def on_poll():
        backlogs.append(site.backlog("store"))
        if moment == "during" and site.waits.polls == 1:
            lose_data()
        site.advance()

    if moment == "before":
        lose_data()
    assert_finished(site.record_rows(on_poll=on_poll))
    assert max(*backlogs, site.backlog("store")) == MAX_BACKLOG


def test_topic_without_a_consumer_is_recorded_at_the_default_rate(site):
    site.begin()
    result = site.record_rows()
    assert_finished(result)
    assert site.waits.rate_intervals == ROWS / record_rows._PAGE_ROWS
    assert result.stderr.count(FALLBACK) == 1


@pytest.mark.parametrize(
    ("fault", "reason"),
    [("unset", "REDIS_URL"), ("malformed", "REDIS_URL"), ("unreachable", "connect"), ("denied", "permission")],
)
def test_run_without_redis_says_once_why_it_cannot_keep_pace(site, own_valkey, fault, reason):
    site.begin("store")
    site.redis.execute_command("ACL", "SETUSER", "other", "on", ">password", "~other:*", "+@all")
    urls = {"unset": None, "malformed": "nonsense", "denied": site.redis_url.replace("//", "//other:password@")}
    if fault == "unreachable":
        server = own_valkey()
        urls[fault] = server.url
        server.stop()
    result = site.record_rows(REDIS_URL=urls[fault])
    assert_finished(result)
    assert site.waits.rate_intervals == ROWS / record_rows._PAGE_ROWS
    [warning] = [line for line in result.stderr.splitlines() if FALLBACK in line]
    assert reason in warning


@pytest.mark.parametrize("table", ["outbox_name", "outbox_group"])
def test_role_that_cannot_read_the_backlog_records_at_the_default_rate(site, table):
    site.begin("store")
    role = f"seeder_{secrets.token_hex(4)}"
    site.catalog.execute(f"""
        CREATE ROLE {role};
        GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};
        GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role};
        GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO {role};
        REVOKE ALL ON {table} FROM {role}
    """)
    try:
        result = site.record_rows(PGOPTIONS=f"-c role={role}")
    finally:
        site.catalog.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
    assert_finished(result)
    assert f"{FALLBACK}. Cause: permission denied for table {table}" in result.stderr


def test_generated_monitor_user_suffices(site):
    site.begin("store")
    for command in acl.users(["products"], site.prefix):
        site.redis.execute_command(*command.split(), ">password")
    url = site.redis_url.replace("//", "//outbox_monitor:password@")
    site.loops.reverse()  # the relay goes last, so that the command also reads a stream with a backlog
    result = site.record_rows(on_poll=site.advance, REDIS_URL=url)
    assert_finished(result)
    assert FALLBACK not in result.stderr


@pytest.mark.parametrize("rate", ["0", "2000"])
def test_explicit_rate_ignores_the_consumers_and_is_kept_for_resuming(site, rate):
    site.begin("store")
    result = site.record_rows("--rate", rate)
    assert_finished(result)
    assert FALLBACK not in result.stderr
    site.catalog.execute("INSERT INTO outbox_pause VALUES ('products', 'memory')")
    resume = site.record_rows("--rate", rate).stderr.partition("resume with: ")[2]
    assert shlex.split(resume) == ["outbox", "record-rows", "products", "--rate", rate, "--yes"]
