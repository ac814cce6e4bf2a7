"""A site whose files name their edition, and visitors who notice a mixture of editions."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urljoin

import requests

from tests.support.waiting import WITHIN_S
from tests.web.sites.background import repeating

#: What changes with each edition, its number in place of #. The chunk changes its name, too.
CHANGING = {
    "index.html": "<title>edition #</title><link rel=stylesheet href=style.css><script src=app.js></script>"
    "<script src=chunk-#.js></script><a href=about.html>about</a>",
    "style.css": "html { --of: edition # }",
    "app.js": "app = 'edition #'",
    "chunk-#.js": "chunk = 'edition #'",
    "data.json": '"edition #"',
    "404.html": "<title>not in edition #</title>",
    "_headers": "/*\n  X-Of: edition #\n",
    "_redirects": "/latest /chunk-#.js 200\n",
}
_PARTS = ("style.css", "app.js", "chunk-#.js", "data.json", "latest")
_ABOUT = "<title>about</title><script src=app.js></script>"
_ARTICLE_BYTES = 4096
_THINKS_S = 0.15


class Build:
    """A directory of so many files, of which so many change with each edition."""

    def __init__(self, directory: Path, files: int = 20, changed: int = 10) -> None:
        self.directory = directory
        self.edition = 0
        self.changed_bytes = 0
        """By the last edition."""
        self.articles = [f"{number // 100}/{number}.txt" for number in range(files - len(CHANGING) - 1)]
        self.changing_articles = self.articles[: changed - len(CHANGING)]
        self._write({"about.html": _ABOUT} | {name: article(name, 0) for name in self.articles})

    def next(self) -> Path:
        (self.directory / f"chunk-{self.edition}.js").unlink(missing_ok=True)
        self.edition += 1
        number = str(self.edition)
        files = {name.replace("#", number): text.replace("#", number) for name, text in CHANGING.items()}
        self._write(files | {name: article(name, self.edition) for name in self.changing_articles})
        return self.directory

    def _write(self, files: dict[str, str]) -> None:
        self.changed_bytes = sum(map(len, files.values()))
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text, "utf-8")


def article(name: str, edition: int) -> str:
    return f"{name} of edition {edition}".ljust(_ARTICLE_BYTES)


class Visitor(requests.Session):
    """Asks as a browser does. A mixture or a 404 fails an assertion; an outage is a RequestException."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self.trust_env = False
        self._url = self._page = url
        self._edition = 0

    def visit(self) -> int:
        self.open_page()
        self.load_parts()
        return self._edition

    def open_page(self) -> int:
        """Its edition."""
        answer = self._ask(self._url, {"Accept": "text/html,*/*;q=0.8"})
        self._page, self._edition = answer.url, _edition_in(answer.text)
        return self._edition

    def load_parts(self, more: Sequence[str] = ()) -> None:
        for name in (*_PARTS, *more):
            url = urljoin(self._page, name.replace("#", str(self._edition)))
            answer = self._ask(url, {"Referer": self._page})
            found = {_edition_in(answer.text), _edition_in(answer.headers.get("X-Of", ""))}
            assert found == {self._edition}, f"a mixture: a page of {self._edition} got {url} of {found}"

    def _ask(self, url: str, headers: dict[str, str]) -> requests.Response:
        answer = self.get(url, headers=headers, timeout=WITHIN_S)
        if answer.status_code == 503:
            answer.raise_for_status()
        assert answer.status_code == 200, f"{answer.status_code} for {answer.url}: {answer.text[:200]}"
        return answer


def _edition_in(text: str) -> int:
    found = re.search(r"edition (\d+)", text)
    return int(found[1]) if found else 0


@contextmanager
def crowd(urls: Sequence[str], *, outages: bool = False) -> Iterator[Counter[int]]:
    """Keep two visitors busy at each URL, and count their visits by edition.

    With `outages`, a 503 or a broken connection is no failure.
    """
    visits: Counter[int] = Counter()

    def visit(visitor: Visitor) -> None:
        try:
            visits[visitor.visit()] += 1
        except requests.RequestException:
            if not outages:
                raise

    with ExitStack() as stack:
        visitors = [stack.enter_context(Visitor(url)) for url in (*urls, *urls)]
        with repeating([partial(visit, it) for it in visitors], _THINKS_S):
            yield visits
