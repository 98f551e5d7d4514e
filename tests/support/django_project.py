"""A Django project in a temporary directory, configured by its settings alone and used through manage.py."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
from contextlib import ExitStack, closing

import psycopg
from psycopg.conninfo import conninfo_to_dict

from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.polling import PollingConnection

_MANAGE = """
import os, sys
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_settings")
sys.path.append(os.path.join(os.path.dirname(__file__), "apps"))
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    execute_from_command_line(sys.argv)
"""
#: Runs manage.py, but prints the arguments and environment of the command that would replace its process.
_DRY_MANAGE = """
import json, os, runpy, sys
os.execve = lambda _, *command: sys.exit(print(json.dumps(command)))
runpy.run_path(os.path.abspath("manage.py"), run_name="__main__")
"""
_SETTINGS = """
import django
SECRET_KEY = "test"
DATABASES = {{"default": {database!r}}}
INSTALLED_APPS = ["consumer.django", "shop"] + ["django_tasks"] * (django.VERSION < (6,))
OUTBOX = {{"REDIS_URL": {redis_url!r}, "OUTBOX_KEY_PREFIX": {prefix!r}, "CONSUMER_CLAIM_SECONDS": 2}}
TASKS = {{"default": {{
    "BACKEND": "consumer.django.TaskBackend",
    "OPTIONS": {{"TRANSACTION": True, "RETRY": {{"attempts": 3, "first_seconds": 0.05}}}},
}}}}
SILENCED_SYSTEM_CHECKS = ["outbox_consumer.E006"]
"""
#: The start of every module and script.
_IMPORTS = """
import importlib, json, os, time, django
from django.db import connection, transaction
framework = importlib.import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")
task = framework.task
def write(key):
    connection.cursor().execute("INSERT INTO effects VALUES (%s)", [key])
def finished(result):
    deadline = time.monotonic() + 60
    while not result.is_finished:
        assert time.monotonic() < deadline, result
        time.sleep(0.02)
        result.refresh()
    return result
def show(*values):
    print(json.dumps(values))
"""
#: Costly modules that Django can import without settings. django-stubs-ext imports those of django.contrib.
_PRELOADED = (
    "django.contrib.admin",
    "django.contrib.sitemaps",
    "django.contrib.syndication.views",
    "django.core.management.commands.makemigrations",
    "django.core.management.commands.migrate",
    "django.core.management.commands.shell",
    "django.db.backends.postgresql.base",
    "django.test",
)


class DjangoProject(ExitStack):
    """Its app `shop` is on a path that only manage.py adds. Leaving the block stops the commands that it started.

    Attributes:
        is_forked: Whether commands are forked from a preloaded process. Otherwise, each starts a new interpreter.
    """

    is_forked = True

    def __init__(self, folder, database_url, redis_url, prefix):
        super().__init__()
        self.folder, self.database_url, self.log = folder, database_url, folder / "log"
        self._polling = self.enter_context(closing(PollingConnection(database_url)))
        options = conninfo_to_dict(database_url)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        self.write("manage.py", _MANAGE)
        self.write("site_settings.py", _SETTINGS.format(database=database, redis_url=redis_url, prefix=prefix))
        self.write("apps/shop/__init__.py", "")
        self.sql("CREATE TABLE effects (key text)")
        ours = ("OUTBOX_", "CONSUMER_", "DATABASE_", "REDIS_", "DJANGO_")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
        self.environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))

    def write(self, name, text):
        """Append to a file."""
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (self.folder / name).open("a") as file:
            file.write(textwrap.dedent(text) + "\n")

    def configure(self, text):
        self.write("site_settings.py", text)

    def module(self, name, text):
        self.write(f"apps/shop/{name}.py", _IMPORTS + textwrap.dedent(text))

    def manage(self, *arguments, check=True):
        with self.popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            try:
                output = process.communicate()
            finally:
                process.kill()  # no effect unless the test timed out
        done = subprocess.CompletedProcess(process.args, process.returncode, *output)
        assert not check or done.returncode == 0, done.stderr + (self.log.read_text() if self.log.exists() else "")
        return done

    def forward(self, *arguments, check=True):
        """Like `manage`, for ``outbox`` and ``consumer``. It forks the command instead of starting an interpreter."""
        (self.folder / "dry_manage.py").write_text(_DRY_MANAGE)
        options = {"cwd": self.folder, "preload": _PRELOADED, "capture_output": True, "text": True}
        prepared = forkserver.run([sys.executable, "dry_manage.py", *arguments], env=self.environment, **options)
        assert prepared.returncode == 0, prepared.stderr
        command, environment = json.loads(prepared.stdout)
        done = forkserver.run(command, env=environment, **options)
        assert not check or done.returncode == 0, done.stderr
        return done

    def shell(self, code):
        """Run code, and return the arguments of each of its calls of `show`."""
        code = f"exec({_IMPORTS + textwrap.dedent(code)!r}, {{}})"
        return [json.loads(line) for line in self.manage("shell", "-v0", "-c", code).stdout.splitlines()]

    def start(self, *arguments):
        log = self.enter_context(self.log.open("a"))
        process = self.popen(arguments, stdout=log, stderr=log)
        self.callback(process.wait, 60)
        self.callback(process.terminate)
        return process

    def popen(self, arguments, **options):
        """Start a command that the caller must end. `options` are those of `subprocess.Popen`."""
        command = [sys.executable, "manage.py", *arguments]
        options |= {"cwd": self.folder, "env": self.environment}
        if not self.is_forked:
            return subprocess.Popen(command, **options)
        return forkserver.Child(command, preload=_PRELOADED, fork_commands=arguments[0] == "outbox_worker", **options)

    def sql(self, statement):
        with psycopg.connect(self.database_url, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def effects(self):
        return sorted(key for (key,) in self._polling.rows("SELECT key FROM effects"))
