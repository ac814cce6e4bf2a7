"""Clients that read a drill's pages by HTTP: some ask for changing pages, and a browser reloads one.

What lives here: both, as jobs of the load. What must not: which gateways there are (hosts_cluster.py), and
what is judged of the pages (workload.py).
"""

import html
import json
import os
import random
import re
import shutil
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from math import inf
from pathlib import Path
from typing import Any, Final

import psutil

import dws
from dws.errors import DwsError, NotFound
from dws.runtime.processes import ChildProcess
from loadgen.drill.agent_process import TIED
from loadgen.drill.workload import RELOAD, VISIT, Workload
from loadgen.http_connections import Links

#: A gateway answers sooner than that, whatever has happened, if only by 503.
_PATIENCE_S: Final = 20.0
_RELOAD_EVERY_S: Final = 0.5

BROWSER_PAGE: Final = "/drill/browser.html"
_TITLE: Final = "All is well"
BROWSER_BODY: Final = f'<!doctype html><title>{_TITLE}</title><link rel="icon" href="data:,">'.encode()

_CHROMIUM: Final = "chromium"
_DRIVER: Final = "chromedriver"
#: Many processes, some in sessions of their own: with the first one all end, and it ends with us.
_OWN_PROCESSES: Final = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
_DRIVER_PORT: Final = 9515
_DRIVER_UP_WITHIN_S: Final = 60.0
_ENDS_WITHIN_S: Final = 5.0
_LOOK_EVERY_S: Final = 0.05
#: No look for updates, and nothing else of the browser's own on the network.
_FLAGS: Final = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--disable-dev-shm-usage"),
    *("--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"),
    *("--disable-default-apps", "--disable-extensions", "--no-proxy-server"),
)

#: The gateways to which visitors are sent → since when, by the monotonic clock.
Urls = Callable[[], dict[str, float]]


class NotServed(DwsError):
    """A visitor got no page, and nobody said that there is none."""

    code = "not-served"


class SentAway(DwsError):
    """A gateway was about to be switched off while it answered: its visitors come again elsewhere."""

    code = "sent-away"


class Visitor(AbstractContextManager["Visitor"]):
    """Adds a thread to the load. urls: of the gateways to which visitors are sent now. stays_at: the one that
    it asks whether or not it is among them."""

    def __init__(self, load: Workload, urls: Urls, stays_at: str = "") -> None:
        self.stays_at = stays_at
        self.pages = 0
        """How many it has got."""
        self._load = load
        self._urls = urls
        self._links = Links(_PATIENCE_S)
        load.jobs.append(self._visit)

    def _visit(self, _: dws.Client, rng: random.Random, thread: int) -> None:
        """A job of the load."""
        load, url = self._load, self.stays_at or rng.choice([*self._urls()])
        name = rng.choice(rng.choice(load.families))
        load.see(VISIT, name, lambda: self._fetch(url, name), f"c{thread}", SentAway)

    def _fetch(self, url: str, name: str) -> bytes:
        began = time.monotonic()
        try:
            status, _, data = self._links.ask("GET", url + name)
        except OSError as error:
            raise _failure(url, self._urls, began, repr(error)) from None
        if status == 404:
            raise NotFound(name)
        if status != 200:
            raise _failure(url, self._urls, began, f"{status} {_reason(data)}")
        self.pages += 1
        return data

    def __exit__(self, *_: object) -> None:
        self._links.close()


class Browser:
    """Chromium, which loads BROWSER_PAGE again and again. `close` ends it, also if it did not start.

    chromedriver speaks WebDriver, which is JSON by HTTP. profile: an own directory.
    """

    def __init__(self, load: Workload, urls: Urls, profile: Path) -> None:
        self._load = load
        self._urls = urls
        self._url = ""
        self._session = ""
        command = [*TIED, *_OWN_PROCESSES, _DRIVER, f"--port={_DRIVER_PORT}"]
        with open(os.devnull, "wb") as nowhere:
            self._driver = ChildProcess(command, stdout=nowhere, stderr=nowhere)
        self._options = {
            "binary": shutil.which(_CHROMIUM),
            "args": [*_FLAGS, f"--user-data-dir={profile}"],
        }

    @staticmethod
    def is_there() -> bool:
        return all(map(shutil.which, (_CHROMIUM, _DRIVER)))

    def reload(self, _: dws.Client, rng: random.Random, thread: int) -> None:
        """A job of the load."""
        if not self._session:
            self._begin()
        urls = self._urls()
        is_new = self._url not in urls
        if is_new:
            self._url = rng.choice([*urls])
        self._load.look(RELOAD, lambda: self._show(is_new), SentAway)
        time.sleep(_RELOAD_EVERY_S)

    def _begin(self) -> None:
        until = time.monotonic() + _DRIVER_UP_WITHIN_S
        timeouts = {"pageLoad": int(_PATIENCE_S * 1000)}
        wanted = {"alwaysMatch": {"goog:chromeOptions": self._options, "timeouts": timeouts}}
        while True:
            try:
                self._session = f"/session/{self._ask('POST', '/session', capabilities=wanted)['sessionId']}"
                return
            except OSError:
                if time.monotonic() > until:
                    raise
                time.sleep(_LOOK_EVERY_S)

    def _show(self, is_new: bool) -> None:
        began = time.monotonic()
        try:
            if is_new:
                self._ask("POST", f"{self._session}/url", url=self._url + BROWSER_PAGE)
            else:
                self._ask("POST", f"{self._session}/refresh")
            title = self._ask("GET", f"{self._session}/title")
        except NotServed as error:
            raise _failure(self._url, self._urls, began, str(error)) from None
        if title != _TITLE:
            raise _failure(self._url, self._urls, began, f"the browser shows {title!r}")

    def _ask(self, method: str, path: str, **more: Any) -> Any:
        body = json.dumps(more).encode() if method == "POST" else None
        with closing(Links(_DRIVER_UP_WITHIN_S)) as links:
            answer = links.ask(method, f"http://127.0.0.1:{_DRIVER_PORT}{path}", body)
        value = json.loads(answer.body)["value"]
        if answer.status != 200:
            raise NotServed(value["message"].splitlines()[0])
        return value

    def close(self) -> None:
        # The first of them ends when all others have: nobody writes into the profile any more.
        for first in psutil.Process(self._driver.pid).children():
            first.kill()
        self._driver.finish(time.monotonic() + _ENDS_WITHIN_S)


def _reason(page: bytes) -> str:
    """An error page has it in its first paragraph."""
    text = page.decode(errors="replace")
    paragraph = re.search("<p>(.*?)</p>", text)
    return (html.unescape(paragraph[1]) if paragraph else text)[:200]


def _failure(url: str, urls: Urls, began: float, text: str) -> DwsError:
    """A request may wait for a host that is switched off until that is back."""
    return (NotServed if urls().get(url, inf) <= began else SentAway)(f"{url}: {text}")
