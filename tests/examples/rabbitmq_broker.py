"""A RabbitMQ node with its own directory, name and epmd, which listens only on the loopback interface."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pika
from pika.adapters.thread_safe_connection import Channel
from pika.exceptions import AMQPConnectionError

from outbox.embedded.system import is_port_free, random_free_port
from pytest_outbox import missing
from tests.support.waiting import eventually

_START_SECONDS = 300  # only detects a hang: beside the other tests, a start can take over 90 seconds


def program(name: str) -> str:
    # Debian's commands on PATH are wrappers, which switch to the system service's user and directories.
    path = os.pathsep.join(["/usr/lib/rabbitmq/bin", os.environ["PATH"]])
    return shutil.which(name, path=path) or missing(f"{name} is not installed (Debian: rabbitmq-server)")


class Broker:
    def __init__(self, directory: Path) -> None:
        ports: set[int] = set()
        while len(ports) < 4:
            ports.add(random_free_port())
        self.port, self._epmd_port, node_port, control_port = ports
        self.url = f"amqp://guest:guest@127.0.0.1:{self.port}/%2F"
        self._directory = directory
        self._node: subprocess.Popen[bytes] | None = None
        (directory / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{self.port}\n")
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),  # for the Erlang cookie
            "LANG": "C.UTF-8",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._epmd_port),
            "ERL_FLAGS": "+S 1 -start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_NODENAME": f"test-{uuid.uuid4().hex}@localhost",
            "RABBITMQ_DIST_PORT": str(node_port),
            "RABBITMQ_CTL_DIST_PORT_MIN": str(control_port),
            "RABBITMQ_CTL_DIST_PORT_MAX": str(control_port),
            "RABBITMQ_CONF_ENV_FILE": str(directory / "rabbitmq-env.conf"),
            "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(directory / "advanced.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(directory / "data"),
            "RABBITMQ_LOG_BASE": str(directory / "log"),
            # The script then executes Erlang instead of forking it, so that a signal reaches the node.
            "RABBITMQ_ALLOW_INPUT": "true",
        }

    @contextmanager
    def running(self) -> Iterator[None]:
        with subprocess.Popen([program("epmd")], env=self._environment) as epmd:
            try:
                eventually(lambda: not is_port_free(self._epmd_port))
                self.start()
                yield
            finally:
                self.kill()
                epmd.kill()

    def start(self) -> None:
        output = self._directory / "output"
        with output.open("ab") as file:
            node = self._node = subprocess.Popen(
                [program("rabbitmq-server"), "-noinput"],
                env=self._environment,
                cwd=self._directory,
                stdout=file,
                stderr=file,
            )

        def accepts_connections() -> bool:
            assert node.poll() is None, output.read_text()
            # The log of each failed attempt of pika would keep two descriptors open.
            socket.create_connection(("127.0.0.1", self.port)).close()
            with self.channel():
                return True

        eventually(accepts_connections, _START_SECONDS, ignoring=(AMQPConnectionError, OSError), poll_seconds=0.2)

    def kill(self) -> None:
        if self._node is not None:
            self._node.kill()
            self._node.wait()

    def control(self, *arguments: str) -> None:
        command = [program("rabbitmqctl"), "--quiet", *arguments]
        subprocess.run(command, env=self._environment, cwd=self._directory, check=True, timeout=60)

    @contextmanager
    def channel(self) -> Iterator[Channel]:
        with pika.Connection(pika.URLParameters(self.url)) as connection:
            yield connection.channel()
