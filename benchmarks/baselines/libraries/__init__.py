"""Adapters for other libraries, each of which runs in its own virtual environment.

A job adapter declares the job for the library's worker command and, when run as a module, enqueues the given number of
jobs. An outbox adapter implements the commands of `benchmarks.workload.cli`.
"""
