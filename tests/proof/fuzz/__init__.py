"""Check that malformed input is accepted or rejected cleanly: ``make fuzz``.

Valid inputs are corrupted in their bytes, encoding, size, types or fields. Each must either work or raise a library
error with a printable message. Any other exception, a timeout or memory growth is a failure. Failing inputs are printed
as code for a regression test.

The last stage uses a real consumer, PostgreSQL and Valkey. Every entry must be processed or dead-lettered, and each
valid entry must be applied exactly once.
"""
