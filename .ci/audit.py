"""Check production dependencies for known vulnerabilities with one request to osv.dev (`make audit`).

Both the installed versions, including transitive dependencies, and the lower bounds in pyproject.toml are checked.
Exit status 1 means that one is vulnerable: upgrade it or raise the bound. If the service is unavailable, the script
reports that and exits with 0.

pip-audit would replace only the request. It cannot select a project's extras or lower bounds, and it exits with 1 both
for a vulnerability and for a network failure.
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import re
import sys
import tomllib
import urllib.request
from pathlib import Path

from packaging.requirements import Requirement

URL = os.environ.get("OSV_URL", "https://api.osv.dev/v1/querybatch")
EXTRAS = ("metrics", "tracing", "dashboard")  # the extras used in production
#: Known to be vulnerable: a response that does not list it is unreliable.
CANARY = ("jinja2", "2.4.1")
#: Advisories that do not apply, with the reason.
ACCEPTED: dict[str, str] = {}


def installed() -> set[tuple[str, str]]:
    """Return the installed direct and transitive dependencies."""
    found, pending = set(), [("outbox-consumer", extra) for extra in ("", *EXTRAS)]
    seen = set(pending)
    while pending:
        name, extra = pending.pop()
        try:
            distribution = importlib.metadata.distribution(name)
        except importlib.metadata.PackageNotFoundError:  # for another platform
            continue
        if name != "outbox-consumer":
            found.add((name, distribution.version))
        for each in map(Requirement, distribution.requires or ()):
            if each.marker is None or each.marker.evaluate({"extra": extra}):
                more = {(each.name.lower(), wanted) for wanted in ("", *each.extras)} - seen
                seen |= more
                pending += more
    return found


def lowest() -> set[tuple[str, str]]:
    """The lowest versions that pyproject.toml allows."""
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    extras = (line for extra in EXTRAS for line in project["optional-dependencies"][extra])
    wanted = [re.match(r"([\w-]+)(?:\[.*?\])?>=([\w.]+)", line) for line in [*project["dependencies"], *extras]]
    return {(found[1].lower(), found[2]) for found in wanted if found}


def main() -> int:
    current, bounds = installed(), lowest()
    packages = [CANARY, *sorted(current | bounds)]
    queries = [{"package": {"ecosystem": "PyPI", "name": name}, "version": version} for name, version in packages]
    request = urllib.request.Request(
        URL, json.dumps({"queries": queries}).encode(), {"Content-Type": "application/json"}
    )
    try:
        with urllib.request.urlopen(request, timeout=20) as response:
            results = [[each["id"] for each in result.get("vulns", ())] for result in json.load(response)["results"]]
        canary, *results = results
        if not canary or len(results) != len(packages) - 1:
            raise ValueError(f"{' '.join(CANARY)} is not reported as vulnerable")
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        print(f"audit: NOT DONE, no reliable response from {URL}: {' '.join(str(error).split())}")
        return 0
    vulnerable = 0
    for (name, version), ids in zip(packages[1:], results, strict=True):
        if new := [each for each in ids if each not in ACCEPTED]:
            vulnerable += 1
            where = "installed" if (name, version) in current else "the lowest version that pyproject.toml allows"
            print(f"audit: {name} {version} ({where}): {', '.join(f'https://osv.dev/{each}' for each in new)}")
    print(f"audit: {vulnerable or 'none'} of {len(packages) - 1} package versions have known vulnerabilities")
    return 1 if vulnerable else 0


if __name__ == "__main__":
    sys.exit(main())
