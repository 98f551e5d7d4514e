"""Formatting and redaction of text for logs, terminals and pages."""
