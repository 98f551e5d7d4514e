"""Run the ``consumer`` command as ``python -m consumer``."""

from consumer.cli import main

main()
