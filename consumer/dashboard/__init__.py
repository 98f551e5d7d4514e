"""The web interface of `outbox dashboard`: status pages and operator actions.

The pages delegate to `outbox.diagnostics`, `outbox.doctor` and the `consumer` commands, and have no SQL, Redis commands
or diagnostics of their own. Requires the `dashboard` extra.

- `server`: the HTTP server.
- `app`: the application factory.
- `mounting`: `wsgi_app`, which runs behind another application's login.
- `login`: the token login.
- `security`: request checks and security headers.
- `payloads`: withholds payloads from the users who are denied them.
- `status`, `events`, `consumers`, `dead_letters`, `jobs`: the pages.
- `actions`: the rules for every action and every refresh, which a list's template must follow.
- `failure_actions`: the actions on dead letters and waiting events.
- `search`: their filters.
- `refused_runs`: the reason that a schedule's **Run now** has added no run.
- `idle`: the reason that a consumer runs nothing.
- `errors`: error pages.
- `sources`, `cache`: status queries, their cached results and their history.
- `database`: the consumers' databases, for pages that query PostgreSQL directly.
- `summary`: aggregation of status for display.
- `event_types`: the consumers that handle or ignore each type of a topic.
- `problems`: the overview's problems and their links.
- `charts`: the geometry of bar charts.
- `paging`: the rule that divides every list into pages.
- `formatting`: template filters, request parameters and sparklines.
"""

from outbox.errors import SettingsError
from outbox.text.extras import missing_extra

try:
    import flask_wtf  # noqa: F401
    import waitress  # noqa: F401
except ModuleNotFoundError:
    raise SettingsError(missing_extra("the dashboard", "dashboard")) from None

from consumer.dashboard.mounting import wsgi_app

__all__ = ["wsgi_app"]
