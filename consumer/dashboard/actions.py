"""The rule for every action: it changes at most what its page showed, and then returns to that page.

* A form has its page's filter, its count as ``shown``, and a bound that excludes later items. The route checks the
  bound: ``through`` for rows, also ``shown_at`` for waiting ones, ``added_by`` and ``recorded_by`` for jobs,
  ``paused_at`` for a resume, and ``previous`` for a run.
* If more items match than were shown, nothing is changed, and they are confirmed again.
* If fewer match, the others have been dealt with already. A repeated form needs no stored token, so any instance can
  recognize it.
* The URL of the page that offered the action travels as ``back``, through the confirmation, to the redirect.

In the browser, ``forms.js`` ignores the second click of a double click. If that click reaches the next page instead,
the animation ``appearing`` of ``style.css`` ignores it there. A form must therefore be inside ``main``.

The rule for every refresh (``patch.js``): it never moves, replaces or disables a control that is in use.

* An element stays with its item. A row is identified by its ID, or else by the link or text that starts its header.
  A link is identified by its URL. A form needs an ID that changes with its target, so that a refresh replaces it.
* A control is in use while it has the pointer or the keyboard's focus, and every control is while the pointer moves.
  One that has only the focus may move sideways with its column, or each growing count would stop the page.
* A refresh that would move or remove such a control, or change the selected text, is withheld. So is every refresh
  while rows are selected. The page then gives the age of its data, and the bounds above keep its forms safe.
"""

from __future__ import annotations

import re
from typing import NoReturn
from urllib.parse import urlencode

from flask import Flask, abort, flash, redirect, request, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard.formatting import position
from consumer.dashboard.security import SESSION_ENDPOINTS
from outbox.text.counts import format_count

#: What may follow the dashboard's root in a URL. A browser reads a leading slash or backslash as the start of a host.
_LOCAL_URL = re.compile(r"(?![/\\])[!-~]*")


def bind_actions(app: Flask) -> None:
    """Refuse every change whose form does not say what its page showed. Install it after `protect`."""
    app.add_template_global(this_page)
    app.add_template_global(return_url)

    @app.before_request
    def check_request() -> None:
        if request.method == "POST" and request.endpoint not in SESSION_ENDPOINTS:
            shown_count()


def refuse_unbound() -> NoReturn:
    """Abort with 400, because the form lacks a part of its bound."""
    abort(400, "Nothing was changed, because the form is incomplete. Reload the page and choose the action again.")


def shown_count() -> int:
    """Return the number of items that the form's page showed."""
    return position("shown") or refuse_unbound()


def confirm_again_if_more(matching: int, confirmation_url: str) -> None:
    """Abort with a redirect to the confirmation if more items match than the form's page showed."""
    if matching > shown_count():
        flash(f"Nothing was changed, because {matching:,} now match instead of {shown_count():,}.", "warning")
        abort(redirect(confirmation_url, 303))


def report_earlier(count: int, noun: str, participle: str) -> None:
    """Say that `count` of the items shown needed no action any more, if any did not."""
    if count:
        flash(f"{format_count(count, noun)} had already {participle}.", "warning")


def this_page() -> str:
    """Return the URL of the current page, with its filter and its position in each list."""
    path = url_for(str(request.endpoint), **(request.view_args or {}))
    return f"{path}?{urlencode(request.args)}" if request.args else path


def return_url(default: str) -> str:
    """Return the URL of the page that offered the action. It is never outside the dashboard."""
    root = url_for("overview")
    url = request.values.get("back", "")
    return url if url.startswith(root) and _LOCAL_URL.fullmatch(url.removeprefix(root)) else default


def go_back(default: str) -> ResponseReturnValue:
    """Redirect to `return_url`."""
    return redirect(return_url(default), 303)
