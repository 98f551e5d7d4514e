"""The web interface of `outbox dashboard`: status pages and operator actions.

The pages delegate to `outbox.operations`, `outbox.doctor` and the `consumer` commands, and have no SQL, Redis commands
or diagnostics of their own. Requires the `dashboard` extra.

- `server`: the HTTP server.
- `app`: the application factory.
- `security`: login, request checks and security headers.
- `status`, `dead_letters`, `jobs`, `pauses`: the pages.
- `errors`: error pages.
- `sources`, `cache`: status queries, their cached results and their history.
- `database`: the consumers' databases, for pages that query PostgreSQL directly.
- `summary`: aggregation of status for display.
- `formatting`: template filters and sparklines.
"""
