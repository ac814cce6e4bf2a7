"""A site whose files tell which edition they are of, a cluster to deploy it to, and visitors who notice a
mixture.

All of it goes by the `dws` command and by HTTP, and knows nothing of how releases are stored.
"""

import json
import os
import re
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import requests

import dws
from dws.auth.keys import ClusterKeys
from dws.protocol.config import MODES, Config
from dws.protocol.roles import ADMIN
from loadgen.drill.cluster import WEBSERVER, DrillCluster
from tests.launcher.supervised import ROOT
from tests.waiting import WITHIN_S, until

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
_THINKS_S = 0.02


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


class Hosting(DrillCluster):
    """With keys, and a gateway of each mode, called as its mode is. Each node that speaks HTTP has a loopback
    address of its own, since ports do not keep cookies apart."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 2, Config(), keys=directory / "keys")
        self.gateways: dict[str, str] = {}

    def _start_all(self) -> None:
        ClusterKeys.new(datetime.now(UTC)).save(self._keys)
        super()._start_all()
        for mode in MODES:
            self._add(mode, ["gateway", "--mode", mode, "--name", mode, "--balancer", self.endpoint])
        self.start(*MODES)
        for mode in MODES:
            self.gateways[mode] = self.nodes[mode].endpoint.rstrip("/")
            self.set_argument(mode, "--port", str(urlsplit(self.gateways[mode]).port))
        self.await_webservers()

    def _add(self, name: str, arguments: list[str]) -> None:
        if port := {WEBSERVER: "--http-port", "gateway": "--port"}.get(arguments[0]):
            arguments += [port, "0", "--bind", f"127.0.0.{len(self.nodes) + 1}"]
        super()._add(name, arguments)

    def await_webservers(self) -> None:
        with self.client() as client:

            def serving() -> set[str]:
                servers = client.status().servers
                return {each.name for each in servers if each.state == "alive" and each.http_endpoint}

            until(lambda: serving() == set(self.webservers), "all web servers speak HTTP")

    def client(self) -> dws.Client:
        key = ClusterKeys.load(self._keys).client(ADMIN, datetime.now(UTC))
        return dws.connect(self.endpoint, timeout_s=WITHIN_S, key=key)

    def urls(self, site: str) -> list[str]:
        return [f"{gateway}{site}/" for gateway in self.gateways.values()]

    def ci_job(self, site: str, gateway: str) -> dict[str, str]:
        """The settings of a job that has no key."""
        return {"DWS_GATEWAY": gateway, "DWS_TOKEN": self.run("token", "--deploy", site, "--for", "1h")}

    def begin(self, *words: object, **settings: str) -> "subprocess.Popen[str]":
        """A command of `dws`. settings: in place of the operator's."""
        settings = settings or {"DWS_BALANCER": self.endpoint, "DWS_KEYS": str(self._keys)}
        return subprocess.Popen(
            [sys.executable, "-m", "dws", *map(str, words)], cwd=ROOT, text=True,
            env=os.environ | {"DWS_CONFIG": "", "no_proxy": "*"} | settings,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip

    def run(self, *words: object, **settings: str) -> str:
        process = self.begin(*words, **settings)
        out, err = process.communicate()
        assert process.returncode == 0, err
        return out.strip()

    def deploy(self, build: Build, site: str, *flags: str, **settings: str) -> dict[str, Any]:
        """The next edition."""
        return json.loads(self.run("deploy", build.next(), "--to", site, "--json", *flags, **settings))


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
    """Two visitors at each URL, again and again. Afterwards it has their visits by edition, and raises what
    they met. outages: whether a 503 or a broken connection is expected."""
    ended = threading.Event()

    def visit(url: str) -> Counter[int]:
        with Visitor(url) as visitor:
            seen = Counter([] if outages else [visitor.visit()])
            while not ended.wait(_THINKS_S):
                try:
                    seen[visitor.visit()] += 1
                except requests.RequestException:
                    if not outages:
                        raise
        return seen

    visits: Counter[int] = Counter()
    with ThreadPoolExecutor(2 * len(urls)) as pool:
        visitors = [pool.submit(visit, url) for url in (*urls, *urls)]
        try:
            yield visits
        finally:
            ended.set()
    for visitor in visitors:
        visits.update(visitor.result())
