"""The forms and links of a dashboard page, used by their labels as a browser would."""

import html
import re
from typing import NamedTuple


class Form(NamedTuple):
    action: str
    label: str
    fields: dict[str, list[str]]

    def send(self, browser, **changes):
        """Post the form, and return the page that follows."""
        return browser.post(self.action, data=self.fields | changes, follow_redirects=True)


def forms(page):
    """Return the POST forms in a page's main element."""
    found = []
    for tag, body in re.findall(r'(<form [^>]*method="post"[^>]*>)(.*?)</form>', page.text.split("<main")[1], re.S):
        fields = {}
        for name, value in re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', body):
            fields.setdefault(name, []).append(html.unescape(value))
        action = re.search(r'action="([^"]*)"', tag)[1]
        found.append(Form(html.unescape(action), _label(*re.search("<button(.*?)>(.*?)<", body).groups()), fields))
    return found


def form(page, label=""):
    """Return the only form whose button's label starts with `label`."""
    [found] = [each for each in forms(page) if each.label.startswith(label)]
    return found


def link(page, label):
    """Return the URL of the first link whose label starts with `label`."""
    links = re.findall(r'<a [^>]*?href="([^"]*)"([^>]*)>(.*?)</a>', page.text.split("<main")[1], re.S)
    return next(html.unescape(url) for url, *rest in links if _label(*rest).startswith(label))


def confirm(browser, url):
    """Open a confirmation, accept it, and return the page that follows."""
    return form(browser.get(url)).send(browser)


def messages(page):
    return [html.unescape(text) for text in re.findall(r'role="status">(.*?)</p>', page.text)]


def _label(attributes, text):
    labelled = re.search(r'aria-label="([^"]*)"', attributes)
    return html.unescape(labelled[1] if labelled else re.sub("<.*?>", "", text))
