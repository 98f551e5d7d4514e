"""Two tenants and anonymous users share the connections and threads of real servers."""

import http.client
import random
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple

import pytest

from outbox.embedded.system import random_free_port
from tests.outbox.middleware import sites
from tests.support.terminal import terminal, wait_for_startup

UVICORN = "uvicorn --factory {site} --host 127.0.0.1 --port {port} --timeout-keep-alive 100 --loop "
GUNICORN = "gunicorn '{site}()' --bind 127.0.0.1:{port} --timeout 100 --keep-alive 100 --worker-class "
CONNECTIONS = 4
#: Each route's step, and its status. A broken stream has none, because the server closes the connection.
ROUTES = {
    "plain": ("view", 200),
    "upload": ("view", 200),
    "stream": ("stream", 200),
    "broken-stream": ("stream", None),
    "fail": ("view", 500),
}
#: More than uvicorn buffers, so that it pauses reading and resumes inside the request.
LARGE_BODY = b"x" * 300_000


class Request(NamedTuple):
    number: int
    route: str
    tenant: str | None


def mixed_requests():
    """Return each connection's requests. An anonymous one, which would show a leak, follows each of a tenant's."""
    generator = random.Random(0)
    for connection in range(CONNECTIONS):
        visits = [(route, tenant) for route in ROUTES for tenant in ("acme", "globex")]
        generator.shuffle(visits)
        sequence = []
        for visit in visits:
            sequence += [visit, (generator.choice(list(ROUTES)), None)]
        yield [Request(100 * connection + index, *visit) for index, visit in enumerate(sequence)]


def send(port, requests):
    """Send the requests over one connection, as a reverse proxy does, and reconnect only after a failure."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=100)) as connection:
        for number, route, tenant in requests:
            headers = {"X-Request-ID": f"request-{number}"}
            if tenant:
                headers["Authorization"] = tenant
            connection.request(
                "POST", f"/{route}/{number}", LARGE_BODY if route in ("upload", "fail") else b"", headers
            )
            response = connection.getresponse()
            if route == "broken-stream":
                with pytest.raises(http.client.IncompleteRead):
                    response.read()
            else:
                response.read()
                assert response.status == ROUTES[route][1]
            if ROUTES[route][1] != 200:
                connection.close()  # uvicorn closes it without notice


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "command"),
    [
        pytest.param("fastapi_site", UVICORN + "asyncio", id="fastapi-uvicorn"),
        pytest.param("fastapi_site", UVICORN + "uvloop", id="fastapi-uvloop", marks=pytest.mark.extended),
        pytest.param("django_asgi_site", UVICORN + "asyncio", id="django-uvicorn"),
        pytest.param("flask_site", GUNICORN + "sync", id="flask-gunicorn-sync"),
        pytest.param("flask_site", GUNICORN + "gthread --threads 3", id="flask-gunicorn-threads"),
        pytest.param("django_wsgi_site", GUNICORN + "sync", id="django-gunicorn-sync"),
        pytest.param("django_wsgi_site", GUNICORN + "gthread --threads 3", id="django-gunicorn-threads"),
    ],
)
def test_no_work_has_the_wrong_tenant(site, command, outbox_database_url, outbox_run, tmp_path, monkeypatch):
    monkeypatch.setattr(sites, "seen", {kind: [] for kind in sites.seen})
    connections = list(mixed_requests())
    port = random_free_port()
    command = command.format(site=f"{sites.__name__}:{site}", port=port)
    # gunicorn can create a control socket in the home directory.
    variables = shlex.join([f"DATABASE_URL={outbox_database_url}", f"HOME={tmp_path}"])
    log = tmp_path / "server.log"

    with terminal(f"export {variables}\nexec {command}", tmp_path, log) as server:
        wait_for_startup(server, log, f"http://127.0.0.1:{port}")
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(send, [port] * CONNECTIONS, connections))
    outbox_run(sites.handlers, sites.batches, sites.tasks)

    expected = []
    for requests in connections:
        for number, route, tenant in requests:
            expected.append((number, "outside", None, None))
            expected.append((number, ROUTES[route][0], tenant, f"request-{number}"))
    for kind, found in sites.seen.items():
        assert sorted(found, key=str) == sorted(expected, key=str), kind
