"""Builds the manual as a web site in dist/docs. Every warning, such as a broken link, fails the build."""

import gc
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from sphinx.cmd.build import build_main

from docs.generator.commands import command_pages
from docs.generator.pages import DOCS, ROOT, BrokenLinks, toctree, written_pages
from docs.generator.python_api import api_pages

OUTPUT = ROOT / "dist/docs"


def all_pages() -> dict[str, str]:
    """Return the text of all written and generated pages, by file name."""
    pages = written_pages()
    generated = {
        "reference/cli.md": command_pages(),
        "reference/public-api.md": api_pages(),
    }
    for parent, children in generated.items():
        entries = [f"/{name}" for name in children if Path(name).parent == Path(parent).parent]
        introduction, heading, rest = pages[parent].partition("\n## ")
        pages[parent] = introduction + toctree(entries) + heading + rest
        pages |= children
    return pages


def build(work: Path) -> int:
    """Build in `work`, and return the exit code. Only a build that succeeds replaces the previous site."""
    source, html = work / "source", work / "html"
    shutil.copytree(DOCS / "images", source / "images")
    for name, text in all_pages().items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(text, "utf-8")
    paths = ["--conf-dir", Path(__file__).parent, "--doctree-dir", work / "doctrees", source, html]
    if status := build_main(["--quiet", "--fail-on-warning", "--jobs", "auto", *map(str, paths)]):
        return status
    if OUTPUT.exists():
        shutil.rmtree(OUTPUT)
    shutil.copytree(html, OUTPUT, ignore=shutil.ignore_patterns(".*", "*.map"))
    print(OUTPUT.relative_to(ROOT) / "index.html")
    return 0


if __name__ == "__main__":
    # Sphinx keeps the trees of all pages, which frequent collections would scan again and again.
    gc.set_threshold(100_000)
    try:
        with TemporaryDirectory() as directory:
            sys.exit(build(Path(directory)))
    except BrokenLinks as error:
        sys.exit(str(error))
