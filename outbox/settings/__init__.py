"""Producer settings and the base class shared with consumers. Settings are frozen and validated on construction.

Keyword arguments override the environment: ``DATABASE_URL``, ``REDIS_URL``, and one ``OUTBOX_`` variable per field. The
environment is read on construction, never on import. Connection URLs contain passwords, so they never appear in errors,
reprs or logs. They can also be read from files, as with ``DATABASE_URL_FILE``.

Modules:

- `models`: The settings classes. Field comments are the source of the settings reference.
- `validation`: Validation of names, lanes and connection URLs, using `database_url`, `redis_url` and `url_syntax`.
- `schema_name`: Validation of schema names.
- `application`: The schemas and key prefix that `record` and an application's other calls follow.
- `environment`: Connection URLs from environment variables and files.
- `credentials`: Secret files and password callbacks, consulted for each new connection.
- `env_file`, `values`: ``.env`` files, text cleanup and durations.
- `spelling`: Detection of misspelled environment variables.
"""

from typing import TYPE_CHECKING

from outbox.settings.schema_name import check_schema

__all__ = [
    "DashboardSettings",
    "RelaySettings",
    "SchemaName",
    "Settings",
    "address_from_environment",
    "check_prefix",
    "check_role_prefix",
    "check_schema",
    "database_address",
    "database_url_from_environment",
    "redis_address",
    "unknown_variables",
]

if TYPE_CHECKING:
    from outbox.settings.environment import address_from_environment, database_url_from_environment
    from outbox.settings.models import DashboardSettings, RelaySettings, Settings
    from outbox.settings.spelling import unknown_variables
    from outbox.settings.validation import SchemaName, check_prefix, check_role_prefix, database_address, redis_address
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that the writer does not load pydantic."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from outbox.settings import environment, models, spelling, validation

        modules = environment, models, spelling, validation
        return next(getattr(module, name) for module in modules if hasattr(module, name))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
