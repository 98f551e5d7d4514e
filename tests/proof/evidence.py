"""Store the latest proof results in ``docs/explanation/evidence.json``, each with the commit that produced it."""

from __future__ import annotations

import ast
import datetime
import hashlib
import json
import re
import subprocess
import time
import tomllib
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT

RESULTS = ROOT / "docs/explanation/evidence.json"
#: What the wheel is built from, apart from its README and license.
SOURCE = ("outbox", "consumer", "migrations", "pytest_outbox.py", "pyproject.toml")
#: The dashboard and the test kit, which are on no event's path. CI tests them.
_UNCOVERED = ("consumer/dashboard", "consumer/testing", "outbox/embedded", "outbox/testing", "pytest_outbox.py")
_COVERED = (*SOURCE, *(f":(exclude){path}" for path in _UNCOVERED))
#: The modules with the commands' text. They execute no SQL or Lua of their own, so their phrases are only for people.
_COMMANDS = (
    "consumer/cli/",
    "consumer/operations/",
    "outbox/cli/",
    "outbox/diagnostics/judge/",
    "outbox/doctor/",
    "outbox/operations/",
)


def _git(root: Path, *arguments: str) -> str:
    result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True)
    return result.stdout


def changed_source(commit: str, root: Path = ROOT) -> list[str]:
    """Return the covered source files that differ from the commit's, whether or not their changes are committed.

    A file that differs only in its comments, its docstrings or a command's text is omitted.

    Raises:
        CalledProcessError: The repository does not have the commit.
    """
    changed = _git(root, "ls-files", "--others", "--exclude-standard", "--", *_COVERED).splitlines()
    for line in _git(root, "diff", "--name-status", "--no-renames", commit, "--", *_COVERED).splitlines():
        status, name = line.split("\t")
        if status != "M" or not _has_same_code(root, commit, name):
            changed.append(name)
    return changed


def _has_same_code(root: Path, commit: str, name: str) -> bool:
    path = root / name
    parse = _CODE_OF.get(path.suffix)
    if parse is None:
        return False
    if parse is _python_code and name.startswith(_COMMANDS):
        parse = _command_code
    try:
        return parse(_git(root, "show", f"{commit}:{name}")) == parse(path.read_text())
    except (SyntaxError, tomllib.TOMLDecodeError):
        return False


def _python_code(source: str | ast.AST) -> str:
    tree = ast.parse(source)
    for node in ast.walk(tree):
        is_definition = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        if is_definition and ast.get_docstring(node) is not None:
            del node.body[0]
    return ast.dump(tree)


def _command_code(text: str) -> str:
    return _python_code(_WithoutPhrases().visit(ast.parse(text)))


class _WithoutPhrases(ast.NodeTransformer):
    """Removes the text of each string that has a space. Names, options and the expressions of f-strings remain."""

    def visit_Constant(self, node: ast.Constant) -> ast.Constant:
        return ast.Constant("") if _is_phrase(node) else node

    def visit_JoinedStr(self, node: ast.JoinedStr) -> ast.AST:
        if any(map(_is_phrase, node.values)):
            node.values = [part for part in node.values if isinstance(part, ast.FormattedValue)]
        return self.generic_visit(node)


def _is_phrase(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value


def _without_comment_lines(text: str) -> list[str]:
    """Omit the lines of SQL or Lua that are only a comment. Lua's block comments can enclose code, so they remain."""
    return [line for line in text.splitlines() if not re.match(r"\s*--(?![\[\]])", line)]


#: By a file's suffix, the function that returns its content without comments.
_CODE_OF = {".py": _python_code, ".toml": tomllib.loads, ".lua": _without_comment_lines, ".sql": _without_comment_lines}


def current_commit(root: Path = ROOT) -> str:
    """Return the abbreviated commit of the checkout, followed by ``-dirty`` if its source has changed."""
    try:
        commit = _git(root, "rev-parse", "--short=8", "HEAD").strip()
        return f"{commit}-dirty" if changed_source(commit, root) else commit
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


#: Read when a proof starts, because the checkout can change while it runs.
COMMIT = current_commit()
#: The label of a result's wall-clock time, which includes setup and checks.
DURATION = "seconds taken"
_started_at = time.monotonic()


def code_digest(*folders: str) -> str:
    """Return a digest of the source and of `folders`. A proof resumes only progress that has the same digest."""
    digest = hashlib.sha256()
    for name in (*SOURCE, *folders):
        for path in sorted([ROOT / name, *(ROOT / name).rglob("*")]):
            if path.is_file() and "__pycache__" not in path.parts:
                digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def stored_results() -> dict[str, dict[str, Any]]:
    return json.loads(RESULTS.read_text())


def record(name: str, figures: dict[str, Any]) -> None:
    """Replace a proof's stored results.

    Their duration starts with this process, or at its previous result. It omits the earlier parts of a resumed run.

    Args:
        name: The Make target, such as ``crash-points``.
        figures: Values by the label shown on the page, such as ``{"scenarios": 14, "failures": 0}``.
    """
    global _started_at
    now = time.monotonic()
    seconds = round(now - _started_at)
    _started_at = now
    results = stored_results()
    results[name] = {"date": datetime.date.today().isoformat(), "commit": COMMIT, **figures, DURATION: seconds}
    RESULTS.write_text(json.dumps(dict(sorted(results.items())), indent=2, ensure_ascii=False) + "\n")
