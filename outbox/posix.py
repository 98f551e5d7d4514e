"""The POSIX facilities that modules need when they are imported. On Windows, this import fails with the reason.

The writer must not import this module, because applications record events on any system.
"""

try:
    import fcntl
    import pwd
    from os import register_at_fork
except ImportError:
    raise ImportError(
        "outbox-consumer needs Linux or macOS for its commands, relays, consumers and embedded servers; "
        "on Windows, run them in WSL or in a container"
    ) from None

__all__ = ["fcntl", "pwd", "register_at_fork"]
