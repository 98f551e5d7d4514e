"""Interrupt each scenario at each of its exchanges with PostgreSQL and Redis, and check recovery.

``python -m tests.proof.crash_points --help``
"""
