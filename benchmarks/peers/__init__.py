"""Adapters for the libraries in the ``steady``, ``outboxes``, ``jobs`` and ``behavior`` comparisons.

A job adapter declares the job for the library's worker command and, when run as a module, enqueues the given number of
jobs. An outbox adapter implements the commands of `cli`. Other libraries run in separate virtual environments, in which
this project is not installed.
"""
