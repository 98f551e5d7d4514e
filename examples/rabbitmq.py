"""Forward every event of a topic to a RabbitMQ exchange. See docs/how-to/rabbitmq.md.

A message may be repeated after a crash or a lost confirm, so the receiver must deduplicate by ``message_id``.
"""

import os
import queue
import threading

import pika
from pika.adapters.utils.connection_workflow import AMQPConnectorException
from pika.exceptions import AMQPChannelError, AMQPConnectionError

from consumer import Consumer, Envelope, Order, Retry

EXCHANGE = "orders"
TIMEOUT_SECONDS = 30
BROKER_ERRORS = (AMQPConnectionError, AMQPChannelError, AMQPConnectorException, OSError)

app = Consumer("rabbitmq", topics=["orders"], retry=Retry(retry_on=BROKER_ERRORS, longest_seconds=30))

broker = pika.URLParameters(os.environ["RABBITMQ_URL"])
broker.blocked_connection_timeout = 20  # seconds; below TIMEOUT_SECONDS, so that the error names the cause


class Publisher(threading.local):
    """A connection for each thread. It has one message in flight, so the next reply belongs to that message."""

    connection = None

    def publish(self, routing_key: str, body: bytes, properties: pika.BasicProperties) -> None:
        """Return once the broker has routed and confirmed the message."""
        try:
            if self.connection is None or not self.connection.is_open:
                self.connect()
            # Without `mandatory`, the broker would confirm and drop a message that matches no queue.
            self.channel.basic_publish(EXCHANGE, routing_key, body, properties, mandatory=True)
            self.wait_for_confirm()
        except BaseException:
            self.disconnect()  # a late confirm must not count for the next message
            raise

    def wait_for_confirm(self) -> None:
        # This call changes nothing, but raises the broker's error if it has closed the channel instead of replying.
        self.channel.basic_qos(timeout=TIMEOUT_SECONDS)
        try:
            reply = self.replies.get(timeout=TIMEOUT_SECONDS)
        except queue.Empty:
            raise TimeoutError("the broker has not confirmed the message") from None
        if not isinstance(reply, pika.spec.Basic.Ack):
            raise AMQPChannelError(f"the broker has not confirmed the message: {reply!r}")

    def connect(self) -> None:
        replies = self.replies = queue.SimpleQueue()
        self.connection = pika.Connection(broker, on_close_callback=lambda _, reason: replies.put(reason))
        self.channel = self.connection.channel()
        self.channel.add_on_return_callback(lambda _, method, *message: replies.put(method))
        self.channel.confirm_delivery(lambda frame: replies.put(frame.method))

    def disconnect(self) -> None:
        if self.connection is not None:
            self.connection.abort()
        self.connection = None


publisher = Publisher()


@app.on("*", order=Order.KEY)
def forward(event: Envelope) -> None:
    properties = pika.BasicProperties(
        message_id=str(event.id),
        type=event.type,
        content_type=event.content_type,
        headers={**event.headers, "event-key": event.key, "event-version": event.version},
        delivery_mode=pika.DeliveryMode.Persistent,
    )
    publisher.publish(event.type, event.data, properties)
