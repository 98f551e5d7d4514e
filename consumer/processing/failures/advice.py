"""Suggest the fix for a returned event, and for other libraries' errors that indicate a missing integration step."""

from __future__ import annotations

from typing import Final

from consumer.processing.failures.errors import chain

_OTHER_LOOP: Final = (
    "the handler used an async client, engine or lock that belongs to another event loop, such as FastAPI's. Async "
    "handlers use the application's loop only under `async with BackgroundServices(…)`. Otherwise, create their "
    "clients in Consumer.lifespan, and pass your engine as Consumer(database=…)"
)
_NO_APP_CONTEXT: Final = (
    "the handler needs a Flask app context. With Flask-SQLAlchemy, pass Consumer(database=db); without that, "
    "db.session is outside the event's transaction. Otherwise return app.app_context() from Consumer.around"
)
#: asyncio and Flask raise a plain RuntimeError, so only the message identifies the cause.
_BY_MESSAGE: Final = {
    "bound to a different event loop": _OTHER_LOOP,
    "attached to a different loop": _OTHER_LOOP,
    "Working outside of application context": _NO_APP_CONTEXT,
}


def advice_for(error: BaseException) -> str | None:
    """Return the fix for a handler's error or one of its causes, if it is known."""
    for link in chain(error):
        if type(link) is RuntimeError and link.args and isinstance(message := link.args[0], str):
            for fragment, advice in _BY_MESSAGE.items():
                if fragment in message:
                    return advice
    return None
