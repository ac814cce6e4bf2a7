"""Adapts the repository's Markdown to Sphinx: adds the navigation, and brings in the files outside docs/."""

import re
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
#: Code is matched first, so that text in it is never taken for a link.
_CODE_OR_LINK = re.compile(r"(`+).+?\1|\]\((?!\w+:)(?P<path>[^)#\s]+)(?P<anchor>#[^)\s]*)?\)", re.S)
_ENTRY = re.compile(r"^(?:-|\d+\.) \[(.+?)\]\((.+?)\)", re.M)
_LANGUAGES = {".py": "python", ".mjs": "javascript", ".toml": "toml", ".yaml": "yaml"}


class BrokenLinks(Exception):
    """Some links lead to no file of the repository."""


def toctree(entries: Iterable[str], *options: str) -> str:
    return "\n".join(["", "```{toctree}", ":maxdepth: 1", *options, "", *entries, "```", ""])


def navigation(index: str) -> str:
    """Return the sidebar, with one part for each section of index.md."""
    parts = []
    for section in index.split("\n## ")[1:]:
        entries = [f"{title} <{target}>" for title, target in _ENTRY.findall(section)]
        parts.append(toctree(entries, ":hidden:", f":caption: {section.splitlines()[0]}"))
    return "".join(parts)


def _site_name(path: Path) -> str:
    if path.is_relative_to(DOCS / "images") or (path.is_relative_to(DOCS) and path.suffix == ".md"):
        return path.relative_to(DOCS).as_posix()
    # `dws deploy` skips names that start with a dot, such as .ci.
    return f"project/{path.relative_to(ROOT).as_posix()}".replace("/.", "/").removesuffix(".md") + ".md"


def _source_page(path: Path) -> str:
    """Return a page that shows a source file. It is in neither the navigation nor the search."""
    return (
        f"---\norphan: true\nno-search: true\n---\n# `{path.relative_to(ROOT)}`\n\n"
        f"`````{_LANGUAGES.get(path.suffix, 'text')}\n{path.read_text('utf-8').rstrip()}\n`````\n"
    )


def written_pages() -> dict[str, str]:
    """Return the pages of docs/, and a page for each file that they link to. Sphinx checks the anchors."""
    pending = sorted(DOCS.rglob("*.md"))
    pages: dict[str, str] = {}
    broken: list[str] = []

    def relink(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (path.parent / match["path"]).resolve()
        if not (target.is_file() and target.is_relative_to(ROOT)):
            broken.append(f"{path.relative_to(ROOT)}: {match['path']} is not a file of the repository")
            return match[0]
        if not target.is_relative_to(DOCS / "images"):
            pending.append(target)
        return f"](/{_site_name(target)}{match['anchor'] or ''})"

    while pending:
        path = pending.pop()
        if (name := _site_name(path)) in pages:
            continue
        if path.suffix == ".md":
            pages[name] = _CODE_OR_LINK.sub(relink, path.read_text("utf-8"))
        else:
            pages[name] = _source_page(path)
    if broken:
        raise BrokenLinks("\n".join(broken))
    pages["index.md"] += navigation(pages["index.md"])
    return pages
