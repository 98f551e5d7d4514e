"""Define a `Consumer` and its handlers.

* `registry`: `Consumer` and its registered handlers.
* `options`: `Order`, `Retry` and `Execute`.
* `signatures`: validation of handler signatures and annotations.
* `payloads`, `pydantic_reader`: decoding of typed payloads.
* `session_config`: the class and options of handlers' sessions.
"""

from consumer.handlers.options import Execute, Order, Retry
from consumer.handlers.registry import Consumer, Handler, Registered

__all__ = ["Consumer", "Execute", "Handler", "Order", "Registered", "Retry"]
