"""`outbox.context` in the producer."""

import asyncio
import contextvars
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from uuid import UUID

import psycopg
import pytest

from consumer.ledger import admission
from outbox import Event, InvalidEvent, Job, SettingsError, context, jobs, record, record_async
from outbox.envelope.context import context_of, with_context
from outbox.transport import ListTransport


def placed(**headers):
    return Event(topic="orders", type="placed", payload={}, headers=headers)


def stored_headers(connection):
    return [headers for (headers,) in connection.execute("SELECT headers FROM outbox ORDER BY position")]


def test_blocks_nest_and_end_after_an_error():
    @dataclass(frozen=True)
    class Refused(Exception):
        pass

    with context.bind(tenant="acme", user=7, request=UUID(int=1)):
        with pytest.raises(Refused), context.bind(tenant="zenith", user=None):
            inner = [context.get(name) for name in ("tenant", "user", "request")]
            raise Refused
        assert inner == ["zenith", None, str(UUID(int=1))]
        assert (context.get("tenant"), context.get("user")) == ("acme", "7")
    assert (context.get("tenant"), context.get("tenant", "none")) == (None, "none")


@pytest.mark.parametrize("values", [
    {"tenant_id": "a"}, {"tenant_id": None}, {"tenant": 1.5}, {"tenant": "a\nb"}, {"tenant": "a" * 1025},
    *({name: "a"} for name in ("id", "outboxcontext", "runat", "traceparent", admission.UNIQUE, admission.EXPIRES)),
])  # fmt: skip
def test_bind_refuses_what_cannot_be_passed_on(values):
    with pytest.raises(InvalidEvent, match=r"^context"):
        context.bind(**values)


def test_get_refuses_a_name_that_cannot_be_bound():
    with pytest.raises(InvalidEvent, match="tenantid"):
        context.get("tenant_id")


def test_bind_without_a_block_warns():
    with pytest.warns(RuntimeWarning, match="with context.bind"):
        context.bind(tenant="acme")


def test_binding_serves_one_block_in_one_context():
    binding = context.bind(tenant="acme")
    contextvars.copy_context().run(binding.__enter__)  # as FastAPI runs a synchronous dependency
    with pytest.raises(SettingsError, match="one block"):
        binding.__enter__()
    with pytest.raises(SettingsError, match="bind_request"):
        contextvars.copy_context().run(binding.__exit__, None, None, None)


def test_values_are_those_at_the_time_of_recording(database_url):
    event = placed()
    with psycopg.connect(database_url) as connection:
        with context.bind(tenant="acme", correlationid="1"):
            record(connection, event, placed(tenant="own", other="a"), placed(outboxcontext="user", user="7"))
            created_inside = placed()
        record(connection, event, created_inside)
        assert stored_headers(connection) == [
            {"tenant": "acme", "correlationid": "1", "outboxcontext": "correlationid,tenant"},
            {"tenant": "own", "correlationid": "1", "other": "a", "outboxcontext": "correlationid,tenant"},
            {"tenant": "acme", "correlationid": "1", "user": "7", "outboxcontext": "correlationid,tenant,user"},
            None,
            None,
        ]


def test_concurrent_tasks_record_their_own_values(database_url):
    async def request(connection, tenant):
        with context.bind(tenant=tenant):
            await asyncio.sleep(0)
            await record_async(connection, placed(expected=tenant))

    async def serve():
        async with await psycopg.AsyncConnection.connect(database_url) as connection:
            await asyncio.gather(*(request(connection, str(number)) for number in range(5)))

    asyncio.run(serve())
    with psycopg.connect(database_url) as connection:
        pairs = {(headers["tenant"], headers["expected"]) for headers in stored_headers(connection)}
    assert pairs == {(str(number), str(number)) for number in range(5)}


def test_job_keeps_its_own_fields():
    job = Job(queue="mail", type="send", payload=[1], run_at=timedelta(hours=1), priority="high")
    with context.bind(tenant="acme"):
        carrying = with_context(job)
    assert carrying.all_headers == {**job.all_headers, "tenant": "acme", "outboxcontext": "tenant"}
    assert (carrying.id, carrying.data, job.headers) == (job.id, b"[1]", {})


def test_job_that_bypasses_the_outbox_carries_the_values(redis_url, prefix):
    job = Job(queue="mail", type="send", payload={})
    with closing(ListTransport.from_url(redis_url, prefix=prefix)) as lists:
        with context.bind(tenant="acme"):
            jobs.enqueue(lists, job)
        assert jobs.state(lists, "mail", job.id).fields[b"tenant"] == b"acme"


def test_values_count_towards_the_limit_of_headers():
    headers = {f"h{number}": "a" for number in range(30)}
    with context.bind(tenant="acme"):
        assert len(with_context(placed(**headers)).headers) == 32
        with pytest.raises(InvalidEvent, match="33 with the context"):
            with_context(placed(**headers, more="a"))


def test_another_producer_cannot_list_what_bind_refuses():
    headers = {"tenant": "acme", "taskunique": "1", "Upper": "a", "nul": "\0", "unlisted": "a"}
    assert context_of({**headers, "outboxcontext": "tenant,taskunique,Upper,nul,absent,"}) == {"tenant": "acme"}
