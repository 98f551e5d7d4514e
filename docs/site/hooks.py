"""What the site needs beyond the pages, so that these can be written for a checkout:

- README.md is the first page.
- A link to something outside docs/ leads to the repository (`repo_url` in mkdocs.yml), or to a copy in the site.
- The navigation follows the folders.
- Lists are read as everywhere, not as Python-Markdown alone wants them.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parents[2]
#: In this order; whatever else there is comes after them.
ORDER = ["index.md", "tutorial.md", "how-to", "reference", "explanation", "operations"]
LINK = re.compile(r"(\]\()([^)\s#:]+)((?:#[^)\s]*)?\))")
COPIES = "repository/"  #: of the site: pages that show files from outside docs/


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pages = [file for file in files.documentation_pages() if file.inclusion.is_included()]
    first = File.generated(config, "index.md", content=(ROOT / "README.md").read_text())
    files.append(first)
    config.nav = _navigation(sorted([first, *pages], key=_place))
    wanted = [first, *pages]
    while wanted and not config.repo_url:
        page = wanted.pop()
        for _, target, _ in LINK.findall(page.content_string):
            path = posixpath.normpath(posixpath.join(posixpath.dirname(_origin(page.src_uri)), target))
            copy = _in_site(path)
            if copy.startswith(COPIES) and copy not in files.src_uris and (ROOT / path).exists():
                files.append(File.generated(config, copy, content=_shown(path)))
                wanted.append(files.src_uris[copy])
    return files


def on_page_markdown(markdown: str, *, page: Any, config: MkDocsConfig, files: Files) -> str:
    """Links as they are in a checkout, made such of the site."""
    here = page.file.src_uri
    origin = posixpath.dirname(_origin(here))

    def moved(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(origin, link[2]))
        target = _in_site(path)
        if target.startswith(COPIES) and config.repo_url:
            return f"{link[1]}{config.repo_url.rstrip('/')}/blob/HEAD/{path}{link[3]}"
        return link[1] + posixpath.relpath(target, posixpath.dirname(here) or ".") + link[3]

    return _lists(LINK.sub(moved, markdown))


def _lists(markdown: str) -> str:
    """What belongs to an item may stand two or three spaces in, not only four; and an item may follow a paragraph at once."""
    lines, fence, more, paragraph = [], "", 0, ""
    for line in markdown.split("\n"):
        text = line.lstrip(" ")
        if not fence:
            more = 4 - indent if (indent := len(line) - len(text)) in (2, 3) else 0
            if opened := re.match("`{3,}", text):
                fence = opened[0]
            if item := text.startswith(("* ", "- ")):
                lines += [""] if paragraph == "text" else []
            paragraph = text and ("item" if item else paragraph or "text")
        elif text.rstrip() == fence:  # what is in a block of code moves with its fence
            fence = paragraph = ""
        lines.append(" " * more + line if text else line)
    return "\n".join(lines)


def _origin(uri: str) -> str:
    """Where a page of the site lies in the repository."""
    if uri == "index.md":
        return "README.md"
    return uri.removeprefix(COPIES) if uri.startswith(COPIES) else f"docs/{uri}"


def _in_site(path: str) -> str:
    """Where a file of the repository is shown."""
    if path == "README.md":
        return "index.md"
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return COPIES + (path if path.endswith(".md") else f"{path}.md")


def _shown(path: str) -> str:
    """A page with a file, or with all files of a folder."""
    found = ROOT / path
    if path.endswith(".md"):
        return found.read_text()
    shown = [f"---\nsearch: {{exclude: true}}\n---\n\n# {path}\n"]
    for file in [found] if found.is_file() else sorted(found.rglob("*")):
        if file.is_file() and "__pycache__" not in file.parts:
            if file != found:
                shown.append(f"## {file.relative_to(found)}\n")
            kind = {".py": "python", ".yaml": "yaml", ".yml": "yaml", ".sql": "sql"}.get(file.suffix, "text")
            shown.append(f"``````{kind}\n{file.read_text()}\n``````\n")
    return "\n".join(shown)


def _place(file: File) -> tuple[int, bool, str]:
    top = file.src_uri.partition("/")[0]
    return ORDER.index(top) if top in ORDER else len(ORDER), not file.src_uri.endswith("README.md"), file.src_uri


def _navigation(pages: list[File]) -> list[Any]:
    """Nested as the folders are, in the order given."""
    top: list[Any] = []
    sections = {"": top}
    for page in pages:
        folder = posixpath.dirname(page.src_uri)
        if folder not in sections:
            sections[folder] = []
            within = sections.get(posixpath.dirname(folder), top)
            within.append({posixpath.basename(folder).capitalize(): sections[folder]})
        sections[folder].append({"Start": "index.md"} if page.src_uri == "index.md" else page.src_uri)
    return top
