"""A handler runs as it would in any Python process, whatever its kind and however the worker runs it."""

import itertools
import os
import signal
import textwrap
from contextlib import ExitStack

import psutil
import psycopg
import pytest

from tests.support.consumer_harness import QueueHarness
from tests.support.probing import health, http_request
from tests.support.process_tree import send
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

KINDS = ("sync", "async", "sync-without", "async-without", "sync-joined", "async-joined")
RUNNERS = {"serial": (), "concurrent": ("--concurrency", "4"), "supervised": ("--processes", "2")}
#: Each kind once, and each runner with both sync and async handlers.
IN_CI = set(zip(KINDS, ["serial", "supervised", "supervised", "concurrent", "concurrent", "serial"], strict=True))
CANCEL_REQUEST = (80877102).to_bytes(4)

HEAD = """
import asyncio, atexit, contextvars, decimal, multiprocessing, os, signal, subprocess, threading, time
from pathlib import Path
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from consumer import Consumer, Retry

KIND, database = os.environ["KIND"], None
if KIND == "sync-joined":
    database = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg2://"))
if KIND == "async-joined":
    database = create_async_engine(os.environ["DATABASE_URL"].partition("?")[0].replace("://", "+asyncpg://"))
wallet = Consumer("ledger", queues=["accounts"], retry=Retry(attempts=1), database=database)

def log(name, *values):
    with open(f"{name}.log", "a") as file:
        file.write(" ".join(map(str, values)) + "\\n")

def wait_for(name):
    while not Path(name).exists():
        SLEEP(0.01)
"""


def modes(applies=lambda kind, runner: True, in_ci=IN_CI):
    return pytest.mark.parametrize(
        "app",
        [
            pytest.param(mode, id="-".join(mode), marks=() if mode in in_ci else pytest.mark.extended)
            for mode in itertools.product(KINDS, RUNNERS)
            if applies(*mode)
        ],
        indirect=True,
    )


#: For properties of the process, which do not depend on how a handler reaches the database.
each_runner = modes(
    lambda kind, runner: kind in ("sync", "async"),
    in_ci={("sync", "serial"), ("sync", "concurrent"), ("async", "supervised")},
)


class App:
    """An application in one mode. Its code writes AWAIT and SLEEP, and declares handlers with JOB."""

    def __init__(self, site, kind, runner):
        self.site, self.kind, self.runner = site, kind, runner

    def start(self, source, options=None, before=(), **environment):
        is_async = self.kind.startswith("async")
        text = (HEAD + textwrap.dedent(source)).replace("def wait_for", "JOB wait_for")
        for word, sync, asynchronous in [
            ("JOB", "def", "async def"),
            ("AWAIT ", "", "await "),
            ("SLEEP", "time.sleep", "await asyncio.sleep"),
        ]:
            text = text.replace(word, asynchronous if is_async else sync)
        text = text.replace("ARGUMENTS", "job" if self.kind.endswith("without") else "job, session")
        self.site.hand_out(text)
        options = RUNNERS[self.runner] if options is None else options
        environment = {"KIND": self.kind, "CONSUMER_CLAIM_SECONDS": "3600"} | environment
        return self.site.run("consumer", "run", "shop:wallet", *options, before=before, **environment)

    def lines(self, name, at_least=0):
        file = self.site.folder / f"{name}.log"
        file.touch()
        eventually(lambda: len(file.read_text().splitlines()) >= at_least)
        return file.read_text().splitlines()

    def errors(self, at_least):
        eventually(lambda: self.site.dead() >= at_least)
        return [error for (error,) in self.site.polling.rows("SELECT error FROM dead_letters")]

    def touch(self, name):
        (self.site.folder / name).touch()


@pytest.fixture
def app(request, database_url, own_valkey, tmp_path):
    with ExitStack() as stack:
        site = QueueHarness(database_url, own_valkey().url, tmp_path, stack, startup_checks=False)
        yield App(site, *request.param)
        print(site.output()[-4000:])


def is_running(pid):
    try:
        return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


CONNECTS_AT_IMPORT = """
    import psycopg
    connection = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
    thread = threading.Thread(target=threading.Event().wait, daemon=True)
    thread.start()

    @wallet.job("read")
    JOB read(ARGUMENTS):
        log("read", os.getpid(), connection.info.backend_pid, thread.is_alive())
        AWAIT wait_for("go")
"""


def assert_two_processes_have_their_own(app):
    send(app.site, "read", "read")
    pids, backends, threads = map(set, zip(*map(str.split, app.lines("read", 2)), strict=True))
    app.touch("go")
    assert (len(pids), len(backends), threads) == (2, 2, {"True"})


@pytest.mark.parametrize("app", [("async", "supervised")], indirect=True)
def test_each_process_has_its_own_connections_and_threads_from_the_import(app):
    app.start(CONNECTS_AT_IMPORT)
    assert_two_processes_have_their_own(app)


@pytest.mark.parametrize("app", [("sync", "supervised")], indirect=True)
def test_the_application_can_set_the_number_of_processes(app):
    parent = app.start(CONNECTS_AT_IMPORT + "    os.environ['CONSUMER_PROCESSES'] = '2'", options=())
    assert_two_processes_have_their_own(app)
    parent.terminate()
    assert parent.wait(60) == 0


@pytest.mark.parametrize("app", [("sync", "supervised")], indirect=True)
def test_a_replacement_whose_import_fails_is_started_again(app):
    parent = app.start("""
        if Path("broken").exists():
            raise ConnectionError("the server is down")

        @wallet.job("report")
        JOB report(ARGUMENTS):
            log("pids", os.getpid())
    """)
    send(app.site, "report")
    app.lines("pids", 1)
    app.touch("broken")
    eventually(lambda: len(psutil.Process(parent.pid).children()) == 2)
    for child in psutil.Process(parent.pid).children():
        child.kill()
    eventually(lambda: app.site.output().count("cannot import") >= 3)
    (app.site.folder / "broken").unlink()
    send(app.site, "report")
    assert len(set(app.lines("pids", 2))) == 2


@pytest.mark.parametrize("app", [("sync", "supervised")], indirect=True)
def test_sigterm_ends_workers_that_are_running_a_finalizer_during_the_import(app):
    """Python discards an exception that a signal handler raises in a finalizer or a weak reference's callback."""
    source = """
        class Client:
            def __del__(self):
                log("finalizing")
                wait_for("go")

        if Path("checked").exists():
            Client()
        Path("checked").touch()

        @wallet.job("report")
        JOB report(ARGUMENTS):
            pass
    """
    parent = app.start(source, CONSUMER_DRAIN_SECONDS="1")
    app.lines("finalizing", 2)
    parent.terminate()
    assert parent.wait(60) == 0


@modes()
def test_each_call_starts_from_the_same_context(app):
    send(app.site, *["set"] * 12)
    app.start("""
        customer = contextvars.ContextVar("customer", default="nobody")
        customer.set("imported")
        decimal.getcontext().prec = 12

        @wallet.job("set")
        JOB set_context(ARGUMENTS):
            log("seen", customer.get(), decimal.getcontext().prec)
            customer.set("c1")
            decimal.getcontext().prec = 2
            SLEEP(0.01)
    """)
    assert set(app.lines("seen", 12)) == {"imported 12"}


@pytest.mark.parametrize("app", [("sync-without", "concurrent")], indirect=True)
def test_threads_share_no_flask_context_and_reuse_their_own_django_cache(app):
    send(app.site, *["use"] * 12)
    app.start("""
        import django.conf, flask
        django.conf.settings.configure()
        from django.core.cache import caches
        flask.Flask("shop").app_context().push()
        used = [caches["default"]]

        @wallet.job("use")
        JOB use(ARGUMENTS):
            used.append(caches["default"])
            log("seen", flask.has_app_context(), threading.get_ident(), id(used[-1]))
            SLEEP(0.01)
    """)
    seen = [line.split() for line in set(app.lines("seen", 12))]
    contexts, threads, caches = map(set, zip(*seen, strict=True))
    assert contexts == {"False"}
    assert len(seen) == len(threads) == len(caches)


@each_runner
def test_a_graceful_exit_runs_atexit_handlers_and_finishes_threads(app):
    send(app.site, *["track"] * 5)
    process = app.start("""
        from concurrent.futures import ThreadPoolExecutor
        buffer, executor = [], ThreadPoolExecutor(1)
        atexit.register(lambda: [log("flushed", each) for each in buffer])

        def upload():
            time.sleep(0.1)
            log("uploaded")

        @wallet.job("track")
        JOB track(ARGUMENTS):
            buffer.append(job.id)
            executor.submit(upload)
            log("tracked")
    """)
    app.lines("tracked", 5)
    process.terminate()
    assert process.wait(60) == 0
    assert [len(app.lines(name)) for name in ("flushed", "uploaded")] == [5, 5]


@pytest.mark.parametrize("app", [("sync", "supervised")], indirect=True)
def test_a_thread_that_never_ends_does_not_prevent_a_graceful_exit(app):
    send(app.site, "refresh")
    process = app.start("""
        @wallet.job("refresh")
        JOB refresh(ARGUMENTS):
            threading.Timer(600, print).start()
            atexit.register(log, "flushed")
            log("started")
    """)
    app.lines("started", 1)
    process.terminate()
    assert (process.wait(60), len(app.lines("flushed"))) == (0, 1)


@modes()
def test_the_end_of_the_drain_cleans_up_and_releases_the_job(app):
    send(app.site, "export")
    source = """
        @wallet.lifespan
        JOB clients():
            yield
            log("ended", os.getpid())

        atexit.register(lambda: log("flushed", os.getpid()))

        @wallet.job("export")
        JOB export(ARGUMENTS):
            log("started", os.getpid(), subprocess.Popen(["sleep", "600"]).pid)
            try:
                SLEEP(600)
            finally:
                SLEEP(0.05)
                log("cleaned")
    """
    process = app.start(source, CONSUMER_DRAIN_SECONDS="0.1")
    worker, converter = app.lines("started", 1)[0].split()
    process.terminate()
    assert process.wait(60) == 75
    assert worker in app.lines("ended")
    assert worker in app.lines("flushed")
    assert len(app.lines("cleaned")) == app.kind.startswith("async")  # a blocking call cannot be cancelled
    eventually(lambda: not is_running(converter))
    assert (app.site.delivered(), app.site.dead(), app.site.waiting()) == ([0], 0, 0)
    assert "not_handed_back" not in app.site.output()


@modes()
def test_a_time_out_kills_the_jobs_processes_and_no_others(app):
    process = app.start("""
        from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
        shared, servers = ProcessPoolExecutor(1, multiprocessing.get_context("fork")), []
        threads = ThreadPoolExecutor()

        @wallet.job("serve", timeout_seconds=60)
        JOB serve(ARGUMENTS):
            servers.append(subprocess.Popen(["sleep", "60"]))
            log("server", servers[-1].pid)

        @wallet.job("convert", timeout_seconds=2)
        JOB convert(ARGUMENTS):
            log("shared", shared.submit(os.getpid).result())
            forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
            forked.start()
            log("converters", forked.pid)
            command = "sleep 60 & echo $! >> converters.log; wait"
            log("pooled", threads.submit(subprocess.Popen, ["sleep", "60"]).result().pid)
            if KIND.startswith("async"):
                AWAIT (AWAIT asyncio.create_subprocess_shell(command)).wait()
            else:
                subprocess.run(command, shell=True, capture_output=True)
            log("continued")
    """)
    send(app.site, "serve")
    [server] = app.lines("server", 1)
    send(app.site, "convert")
    [error] = app.errors(1)
    assert "exceeded timeout_seconds=2" in error
    eventually(lambda: not any(map(is_running, app.lines("converters", 2))))
    assert (is_running(server), is_running(app.lines("shared")[0]), app.lines("continued")) == (True, True, [])
    [pooled] = app.lines("pooled")
    assert is_running(pooled)
    for pid in server, pooled:
        os.kill(int(pid), signal.SIGKILL)
    process.terminate()
    assert process.wait(60) == 0


@each_runner
def test_child_processes_have_the_default_signal_handling(app):
    send(app.site, "terminate")
    app.start("""
        @wallet.job("terminate")
        JOB terminate(ARGUMENTS):
            for pause in (0, 0.1):
                forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
                forked.start()
                SLEEP(pause)
                forked.terminate()
                forked.join()
                log("codes", forked.exitcode)
            program = subprocess.Popen(["sleep", "60"])
            program.send_signal(signal.SIGINT)
            log("codes", program.wait())
    """)
    assert list(map(int, app.lines("codes", 3))) == [-signal.SIGTERM, -signal.SIGTERM, -signal.SIGINT]


LONG_JOB = """
    @wallet.job("import")
    JOB import_pages(ARGUMENTS):
        AWAIT wait_for("go")
"""
STUCK_LOOP = """
    from consumer.worker import Worker
    run_once = Worker.run_once
    Worker.run_once = lambda self: threading.Event().wait(120) if Path("stuck").exists() else run_once(self)
"""


def longest_call(port):
    lines = http_request(port, "/metrics")[1].decode().splitlines()
    return max(float(line.split()[-1]) for line in lines if line.startswith("outbox_loop_operation_seconds"))


@modes(lambda kind, runner: not kind.endswith("joined"))
def test_a_long_job_is_reported_and_stays_live(app, port):
    send(app.site, "import")
    app.start(LONG_JOB, CONSUMER_HTTP_PORT=str(port), CONSUMER_STANDSTILL_SECONDS="1")
    eventually(lambda: longest_call(port) > 2.5, ignoring=(OSError,), poll_seconds=0.5)
    eventually(lambda: health(port)[0] == 200)  # a busy machine may delay one heartbeat
    eventually(lambda: health(port, "/readyz")[0] == (200 if app.runner == "concurrent" else 503))
    assert any("import_pages" in loop["why"] for loop in health(port)[1].values())
    assert "action=handler_slow" in app.site.output()
    app.touch("go")
    eventually(lambda: longest_call(port) == 0)


@modes(lambda kind, runner: kind == "sync")
def test_a_stuck_worker_loop_is_not_live(app, port):
    send(app.site, "import")
    app.start(LONG_JOB + STUCK_LOOP, CONSUMER_HTTP_PORT=str(port), CONSUMER_STANDSTILL_SECONDS="1")
    eventually(lambda: longest_call(port) > 0, ignoring=(OSError,), poll_seconds=0.2)
    app.touch("stuck")
    if app.runner != "concurrent":  # otherwise the running job must not hide it
        app.touch("go")
    eventually(lambda: {loop["status"] for loop in health(port)[1].values()} == {"stands still"}, poll_seconds=0.2)
    assert health(port)[0] == 503


@modes(lambda kind, runner: not kind.endswith("without"))
@pytest.mark.parametrize("is_deaf", [False, True])
def test_sigterm_ends_a_worker_during_a_statement(app, is_deaf):
    """psycopg2 neither runs signal handlers during a statement, nor releases the GIL during a cancel request."""
    source = """
        @wallet.job("slow")
        JOB slow(ARGUMENTS):
            AWAIT session.execute(sqlalchemy.text("SELECT pg_sleep(600)"))
    """
    sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
    with Proxy(port_of(app.site.database_url)) as proxy, psycopg.connect(app.site.database_url, autocommit=True) as db:
        send(app.site, "slow")
        process = app.start(source, DATABASE_URL=through(proxy, app.site.database_url), CONSUMER_DRAIN_SECONDS="0.1")
        eventually(lambda: db.execute(sleeping).rowcount)
        proxy.deaf = is_deaf
        process.terminate()
        assert process.wait(60) == 75
        assert "drain_expired" in app.site.output()


@modes(lambda kind, runner: not kind.endswith("without"))
def test_a_time_out_fails_only_its_job_if_a_proxy_drops_cancel_requests(app):
    """A retry begins its transaction differently from a first attempt, so the job runs twice."""
    source = """
        @wallet.job("slow", timeout_seconds=0.5, retry=Retry(attempts=2, first_seconds=0.05))
        JOB slow(ARGUMENTS):
            AWAIT session.execute(sqlalchemy.text("SELECT pg_sleep(60)"))

        @wallet.job("limit")
        JOB limit(ARGUMENTS):
            log("limit", AWAIT session.scalar(sqlalchemy.text("SHOW statement_timeout")))
    """
    with Proxy(port_of(app.site.database_url)) as proxy:
        proxy.cut_at(CANCEL_REQUEST, lambda _: "before")
        send(app.site, "slow")
        process = app.start(source, DATABASE_URL=through(proxy, app.site.database_url))
        [error] = app.errors(1)
        send(app.site, "limit")
        assert app.lines("limit", 1) == ["0"]
        assert "exceeded timeout_seconds=0.5" in error
        assert proxy.cuts
        assert "handler_overdue" not in app.site.output()
        process.terminate()
        assert process.wait(60) == 0


@pytest.mark.parametrize("app", [("sync", "supervised")], indirect=True)
def test_processes_start_on_a_python_without_memfd_create(app):
    (app.site.folder / "sitecustomize.py").write_text("import os\nvars(os).pop('memfd_create', None)")
    app.start(CONNECTS_AT_IMPORT + "    assert not hasattr(os, 'memfd_create')", before=["env"])
    assert_two_processes_have_their_own(app)


@pytest.mark.skipif(not hasattr(signal, "SIGRTMIN"), reason="no real-time signals")
@pytest.mark.parametrize("app", [("sync", "supervised")], indirect=True)
def test_a_process_that_dies_of_a_real_time_signal_is_replaced(app):
    send(app.site, "die")
    parent = app.start("""
        @wallet.job("die")
        JOB die(ARGUMENTS):
            log("calls")
            if len(Path("calls.log").read_text()) == 1:
                os.kill(os.getpid(), signal.SIGRTMIN + 3)
    """)
    eventually(lambda: f"terminated by signal {signal.SIGRTMIN + 3}" in app.site.output())
    eventually(lambda: len(psutil.Process(parent.pid).children()) == 2)
    assert parent.poll() is None


SERVICE = """
import asyncio

async def write():
    await asyncio.sleep(0.2)
    import psycopg, os
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        connection.execute("INSERT INTO effects (amount) VALUES (1)")

def start():
    start.task = asyncio.create_task(write())
"""
#: By name: the packages, and whether the metadata has a project URL, which must make no difference.
DISTRIBUTIONS = {"shop": (["shop", "sibling"], True), "internal": (["internal"], False), "client": (["client"], True)}


@pytest.mark.parametrize(
    ("app", "folder"),
    [
        (("async", "supervised"), "checkout"),
        (("async-joined", "serial"), "site-packages"),
        pytest.param(("async", "concurrent"), "site-packages", marks=pytest.mark.extended),
        pytest.param(("async-joined", "concurrent"), "checkout", marks=pytest.mark.extended),
    ],
    indirect=["app"],
)
def test_only_the_tasks_of_other_installed_distributions_outlive_the_handler(app, folder):
    installed = app.site.folder / "site-packages"
    for name, (packages, has_url) in DISTRIBUTIONS.items():
        (about := installed / f"{name}-1.dist-info").mkdir(parents=True)
        (about / "METADATA").write_text(
            f"Name: {name}\nVersion: 1\n" + has_url * "Project-URL: Home, https://example.com"
        )
        (about / "top_level.txt").write_text("\n".join(packages))
    (app.site.folder / folder).mkdir(exist_ok=True)
    for name in ("sibling", "internal", "copied"):
        (app.site.folder / folder / f"{name}.py").write_text(SERVICE)
    (installed / "client.py").write_text(SERVICE)
    send(app.site, "sibling", "internal", "copied", "client")
    app.start("""
        import importlib, sys
        sys.path += map(os.path.abspath, ["checkout", "site-packages"])

        @wallet.job("sibling")
        @wallet.job("internal")
        @wallet.job("copied")
        @wallet.job("client")
        JOB start(ARGUMENTS):
            importlib.import_module(job.type).start()
    """)
    libraries = 2 if folder == "site-packages" else 1  # client, and internal if it is installed
    eventually(lambda: app.site.pending() == app.site.unread() == 0 and app.site.state()[0] == libraries)
    failed = 4 - libraries
    assert ["left 1 of its tasks running" in error for error in app.errors(failed)] == [True] * failed
