"""The processes of a case, started as the manual says."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.faults.soak.processes import stop
from tests.proof.combinations.cover import DJANGO, DJANGO_TASKS, OPTIONS, Case
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.tagged_processes import TAG_VARIABLE, tagged_processes

_OUR_VARIABLES = ("OUTBOX_", "CONSUMER_", "DATABASE_", "REDIS_", "DJANGO_", "OTEL_", "SENTRY_")
#: Longer than the oracle's own waits, which name what is missing.
_ORACLE_SECONDS = 600
_TRACING = {
    "OTEL_TRACES_EXPORTER": "console",
    "OTEL_METRICS_EXPORTER": "none",
    "OTEL_LOGS_EXPORTER": "none",
    "OTEL_PYTHON_DISABLED_INSTRUMENTATIONS": "sqlalchemy",  # it logs an error for SQLAlchemy 2.1
}


class Deployment:
    """Runs a copy of `application/` in `folder`. Logs go to the file `log`, and exported spans to `spans`.

    Args:
        variables: DB_USER, DB_PORT, DB_NAME and, for a query cache, CACHE_URL.
    """

    def __init__(self, case: Case, folder: Path, variables: dict[str, str], password: str, redis_url: str) -> None:
        shutil.copytree(Path(__file__).with_name("application"), folder, dirs_exist_ok=True)
        self._case = case
        self._folder = folder
        self._tag = secrets.token_hex(8)
        self._processes: list[subprocess.Popen[bytes]] = []
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith(_OUR_VARIABLES)}
        self._environment |= variables | _TRACING
        self._environment |= {
            "CODE": case.code,
            "ADDON": case.addon,
            "LOGIN": case.login,
            "ROUTE": case.route,
            "REDIS_URL": redis_url,
            "OUTBOX_KEY_PREFIX": f"{self._tag}:",
            "CONSUMER_CLAIM_SECONDS": "5",
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
        }
        if case.addon == "proxies":
            self._environment["PYTHONPATH"] += f"{os.pathsep}{folder / 'proxied'}"
        if case.code in DJANGO:
            self._environment["DJANGO_SETTINGS_MODULE"] = "site_settings"
            return
        url = f"postgresql://{{DB_USER}}:{password}@127.0.0.1:{{DB_PORT}}/{{DB_NAME}}"
        self._environment["DATABASE_URL"] = url.format_map(variables)
        if case.login == "token":
            self._environment["DATABASE_PASSWORD_CALLBACK"] = "login:password"

    def migrate(self) -> None:
        if self._case.code in DJANGO:
            self._run("manage.py", "migrate", "--run-syncdb")
        else:
            self._run("-m", "outbox", "migrate")
            self._run("-m", "consumer", "migrate")

    def estimated_connections(self) -> int:
        """Return the sum of the doctor's estimates for the consumers."""
        variables = {
            "processes": {"CONSUMER_PROCESSES": "2"},
            "concurrency": {"CONSUMER_CONCURRENCY": "3"},
        }.get(self._case.launcher, {})
        command = ["-m", "consumer", "doctor", "--all"]
        reports = [self._run(*command, target, check=False, **variables) for target in self._targets()]
        return sum(int(re.findall(r"can\s+open\s+(\d+)", report)[0]) for report in reports)

    def differences_from_direct_call(self) -> list[str]:
        """Run the oracle beside the workers. It is not forked, because an add-on may start with the interpreter."""
        options = {"cwd": self._folder, "env": self._environment, "capture_output": True, "text": True}
        done = subprocess.run([sys.executable, "oracle.py"], check=False, timeout=_ORACLE_SECONDS, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    def start(self) -> None:
        launcher = [sys.executable]
        if self._case.tracing == "traced":
            launcher.insert(0, str(Path(sys.executable).with_name("opentelemetry-instrument")))
        environment = self._environment | {TAG_VARIABLE: self._tag}
        if self._case.tracing == "traced_by_hook":
            environment["PYTHONPATH"] = os.pathsep.join([str(self._folder / "hook"), environment["PYTHONPATH"]])
        with (self._folder / "spans").open("a") as spans, (self._folder / "log").open("a") as log:
            self._processes = [
                subprocess.Popen([*launcher, *command], cwd=self._folder, env=environment, stdout=spans, stderr=log)
                for command in self._commands()
            ]

    def exit_codes(self) -> list[int]:
        """Return the codes of the commands that have exited."""
        return [process.returncode for process in self._processes if process.poll() is not None]

    def stop(self, number: signal.Signals = signal.SIGTERM) -> list[str]:
        """Signal the commands, but not their children. Return a description of each that did not exit."""
        return stop(self._processes, number)

    def running(self) -> list[int]:
        """Return the IDs of the commands and all their descendants."""
        return tagged_processes(self._tag)

    def kill_all(self) -> None:
        for pid in self.running():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.stop(signal.SIGKILL)

    def _commands(self) -> list[list[str]]:
        code, launcher = self._case.code, self._case.launcher
        options = OPTIONS.get(launcher, [])
        if launcher == "background":
            return [["host.py", *self._targets()]]
        if launcher == "outbox_worker" or code in DJANGO_TASKS:
            return [["manage.py", "outbox_worker", *options]]
        program = "manage.py" if code in DJANGO else "-m"
        consumers = [program, "consumer", "run", *self._targets(), *options]
        if launcher == "relay":
            return [[*consumers, "--relay"]]
        return [consumers, [program, "outbox", "relay"]]

    def _targets(self) -> list[str]:
        if self._case.code in DJANGO_TASKS:
            return ["shop.handlers:orders", "consumer.django.discovery:tasks.default"]
        module = "shop.handlers" if self._case.code in DJANGO else "service"
        return [f"{module}:orders", f"{module}:billing"]

    def _run(self, *arguments: str, check: bool = True, **variables: str) -> str:
        options = {"cwd": self._folder, "env": self._environment | variables, "capture_output": True, "text": True}
        done = forkserver.run([sys.executable, *arguments], **options)
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout
