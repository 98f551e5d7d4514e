"""Operator tasks: dead letters, jobs, reconciliation and diagnostics."""
