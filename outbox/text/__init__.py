"""Formatting and redaction of text for logs, terminals and pages.

* `counts`, `formatting`: counts, durations, errors and untrusted text.
* `redaction`: removes passwords.
"""
