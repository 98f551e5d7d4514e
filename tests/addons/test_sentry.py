"""A worker under sentry-sdk, with its default integrations and the one for asyncio. Its transport writes to a file."""

import pytest

from tests.support.consumer_harness import site  # noqa: F401 - a fixture
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SHOP = """
import asyncio, os
import sentry_sdk
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.transport import Transport
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from consumer import Consumer, Retry

class FileTransport(Transport):
    def capture_envelope(self, envelope):
        with open("envelopes", "ab") as file:
            file.write(envelope.serialize())

url = os.environ["DATABASE_URL"].partition("?")[0].replace("://", f"+{os.environ['DRIVER']}://")
Session = async_sessionmaker(create_async_engine(url))
wallet = Consumer("ledger", topics=["accounts"], database=Session, retry=Retry(first_seconds=0.05))
first_attempts = {}

@wallet.lifespan
async def lifespan():
    sentry_sdk.init(
        dsn="", transport=FileTransport(), spotlight=False, release="1", server_name="shop", traces_sample_rate=1,
        integrations=[AsyncioIntegration()],
    )
    assert {"asyncio", "sqlalchemy", "asyncpg", "redis"} <= sentry_sdk.get_client().integrations.keys()
    yield

async def notify():
    raise ConnectionError("the mail server is down")

async def credit(event, is_retried):
    await is_retried.wait()
    async with Session.begin() as session:
        await session.execute(text("INSERT INTO effects VALUES (:id, 1)"), {"id": event.id})
        await session.execute(text("UPDATE accounts SET balance = balance + 1"))

@wallet.on("credited")
async def apply(event):
    with sentry_sdk.start_span(name="apply"):
        if event.id not in first_attempts:
            is_retried = asyncio.Event()
            task = asyncio.create_task(credit(event, is_retried))
            first_attempts[event.id] = task, is_retried
            await asyncio.gather(task, notify())
        task, is_retried = first_attempts[event.id]
        is_retried.set()
        await asyncio.wait([task])
        await asyncio.gather(credit(event, is_retried))
    await asyncio.to_thread(sentry_sdk.flush)
"""


@pytest.mark.parametrize("driver", ["asyncpg", pytest.param("psycopg", marks=pytest.mark.extended)])
def test_task_of_a_failed_attempt_does_not_repeat_the_write(site, driver):  # noqa: F811 - the fixture
    site.tracebacks = 3
    site.hand_out(SHOP)
    site.add(3)
    site.consumer(DRIVER=driver)
    site.settled(3)
    envelopes = site.folder / "envelopes"
    eventually(lambda: "outlived the handler of 'credited'" in envelopes.read_text())
    eventually(lambda: "auto.db.sqlalchemy" in envelopes.read_text())
    assert "another connection" not in site.output()
