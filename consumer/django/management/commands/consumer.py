"""``manage.py consumer``."""

from consumer.django.management.forwarding import ForwardingCommand


class Command(ForwardingCommand):
    help = "Runs a `consumer` command with this project's settings. `manage.py consumer --help` lists them."
    package = "consumer"
