"""Somebody who clicks through a site with a guestbook and polls, in Chromium, until told to stop.

What lives here: each click, and what it must show. What must not: what happens to the hosts meanwhile.

The browser runs on this machine, in the network of the hosts: a thread is there, and with it all that this
thread opens and starts.
"""

import ctypes
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import Any

from selenium.common.exceptions import WebDriverException
from selenium.webdriver import Chrome
from selenium.webdriver.common.by import By

from tests.support.chromium import start
from tests.support.waiting import until

_BAD_GATEWAY = 502
#: The pause between rounds. Without it, the browser uses a whole core.
_PAUSE_S = 5.0
#: Of the page that a click led to: how it was answered, how often it was sent on before, and what it lacks.
#: For an icon, which is "other", the browser asks of its own accord.
_LOADED = """
    const [page] = performance.getEntriesByType("navigation");
    const missing = performance.getEntriesByType("resource")
        .filter(each => each.initiatorType != "other" && each.responseStatus != 200);
    return document.readyState == "complete" && !window.isOld
        && [page.responseStatus, page.redirectCount, missing.map(each => each.name)];
"""


class Visitor:
    """What one visitor has done so far, and was told."""

    def __init__(self, site: str) -> None:
        self._site = site
        self._stop = Event()
        self._hurry = Event()
        self._visit: Future[None] = Future()
        self.rounds = 0
        self.signed: list[str] = []
        self.votes = 0
        self.unsure: list[str] = []
        """Entries and votes of which the site said that they may have taken effect, or not."""

    def goes_on(self, rounds: int) -> None:
        """Wait until so many more rounds are done."""
        wanted = self.rounds + rounds
        until(lambda: self.rounds >= wanted or self._visit.done(), f"the visitor's round {wanted}")
        if self._visit.done():
            self._visit.result()

    @contextmanager
    def at_full_speed(self) -> Iterator[None]:
        """Leave out the pauses, so that a fault hits requests in flight."""
        self._hurry.set()
        yield
        self._hurry.clear()

    @contextmanager
    def visiting(self, net: int, profile: Path) -> Iterator[None]:
        """Visit the site until this is left; fails if anything did there."""
        with ThreadPoolExecutor(1) as pool:
            self._visit = pool.submit(self._browse, net, profile)
            try:
                yield
            finally:
                self._stop.set()
                self._hurry.set()
            self._visit.result()

    def _browse(self, net: int, profile: Path) -> None:
        _enter(net)
        self._driver = start(profile)
        try:
            while not self._stop.is_set():
                self._read()
                self._sign(f"Round {self.rounds}")
                self._vote()
                self.rounds += 1
                self._hurry.wait(_PAUSE_S)
        finally:
            self._driver.quit()

    def _read(self) -> None:
        self._driver.get(f"{self._site}/")
        self._shows("dws: pages on two servers")
        self._driver.get(f"{self._site}/guestbook.html")
        self._shows("A site with a guestbook")

    def _sign(self, text: str) -> None:
        self._click("a[href='/guestbook/']")
        self._shows("Guestbook")
        self._find("[name=name]").send_keys("A visitor")
        self._find("[name=text]").send_keys(text)
        self._click("button")
        if self._may_have_failed(text):
            return
        self._shows("Guestbook")
        assert self._find("article p").text == text
        self.signed.append(text)

    def _vote(self) -> None:
        self._driver.get(f"{self._site}/polls/")
        self._shows("Polls")
        self._click("li a")
        self._shows("Where do we have lunch?")
        self._find("[name=choice]").click()
        self._click("button")
        if self._may_have_failed("vote"):
            return
        self._shows("Results")
        self.votes += 1
        counted = int(self._find("dd").text)
        assert 0 <= counted - self.votes <= self.unsure.count("vote"), f"{counted} votes"

    def _click(self, selector: str) -> None:
        self._driver.execute_script("window.isOld = true")
        self._find(selector).click()

    def _find(self, selector: str) -> Any:
        return self._driver.find_element(By.CSS_SELECTOR, selector)

    def _shows(self, title: str) -> None:
        status, _, missing = self._answer()
        shown = self._driver.title, status, missing
        assert shown == (title, 200, []), f"{self._driver.current_url}: {shown}\n{self._driver.page_source}"

    def _may_have_failed(self, what: str) -> bool:
        """Whether a form got the answer that says so. Whoever is sent on has had another."""
        status, redirects, _ = self._answer()
        if status == _BAD_GATEWAY and not redirects:
            self.unsure.append(what)
            return True
        return False

    def _answer(self) -> tuple[int, int, list[str]]:
        status, redirects, missing = until(lambda: _loaded(self._driver), "the next page")
        return status, redirects, missing


def _loaded(driver: Chrome) -> Any:
    try:
        return driver.execute_script(_LOADED)
    except WebDriverException:
        return None  # Between two pages there is none to ask.


def _enter(net: int) -> None:
    """Put this thread into the network of a process."""
    there = os.open(f"/proc/{net}/ns/net", os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).setns(there, 0):
            raise OSError(ctypes.get_errno(), "setns")
    finally:
        os.close(there)
