"""Define a `Consumer` and its handlers.

* `registry`: `Consumer`, with the signatures and documentation of its decorators.
* `registration`, `job_registration`: what those decorators do.
* `decorator_types`: the types of the functions that they accept.
* `definition`: what a consumer has registered, as workers read it.
* `table`: its handlers by event type.
* `tasks`, `arguments`: functions registered with `Consumer.task`, and their arguments as payloads.
* `tags`: the JSON form of arguments whose types plain JSON would lose.
* `time_zones`: the zones of their datetimes.
* `unknown_fields`: the fields of arguments that a worker's classes would drop.
* `enqueueing`, `separate_commit`: the recording of their calls.
* `held_calls`, `dropped_calls`, `request_commits`: the calls of ``delay`` in a Flask request.
* `options`: `Order`, `Retry` and `Execute`.
* `retry_later`: `RetryLater`.
* `dead_callback`: the `on_dead` callback and its argument.
* `validation`: checks of names and options.
* `subscriptions`: checks that a consumer reads the topics of its handlers.
* `celery_names`: the remedies for Celery's methods and options.
* `signatures`: validation of handler signatures and annotations.
* `parameter_order`: detection of parameters in the wrong order.
* `payload_digests`: the digests by which workers compare their payload types.
"""

from consumer.handlers.dead_callback import FailureDetails
from consumer.handlers.decorator_types import Handler
from consumer.handlers.options import Execute, Order, Retry
from consumer.handlers.registry import Consumer
from consumer.handlers.retry_later import RetryLater
from consumer.handlers.table import Registered
from consumer.handlers.tasks import current_job

__all__ = [
    "Consumer",
    "Execute",
    "FailureDetails",
    "Handler",
    "Order",
    "Registered",
    "Retry",
    "RetryLater",
    "current_job",
]
