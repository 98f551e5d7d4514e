"""``manage.py outbox``."""

from consumer.django.management.forwarding import ForwardingCommand


class Command(ForwardingCommand):
    help = "Runs an `outbox` command with this project's settings. `manage.py outbox --help` lists them."
    package = "outbox"
