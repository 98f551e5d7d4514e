"""Formatting and redaction of text for logs, terminals and pages.

* `counts`, `formatting`: counts, durations, errors and untrusted text.
* `redaction`: removes passwords.
* `extras`: says how to install a missing extra.
* `spelling`: suggests corrections for misspelt names.
* `exceptions`, `row_values`: describe an exception and its causes without row values.
"""
