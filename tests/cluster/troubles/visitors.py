"""The drill's visitors, and the rules by which it judges what they get."""

import base64
import itertools
import threading
import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection, HTTPException, IncompleteRead
from typing import NamedTuple

WAIT_MAX_S = 3.0
SECRET = b"only for members"
USER, PASSWORD = "ann", "correct-horse-battery"
_AUTHORIZATION = {"Authorization": "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()}
_CLOSED = b"is closed after a recovery"
_TIMEOUT_S = 15.0
_PAUSE_S = 0.1


class Page(NamedTuple):
    domain: str
    path: str

    @property
    def content(self) -> bytes:
        """The content of a public page."""
        return f"This is {self.domain}{self.path}.".encode()


class Response(NamedTuple):
    """A response, or with status 0 the text of a connection error and the `partial` body before it."""

    status: int
    body: bytes
    is_last_known: bool = False
    wait_s: float = 0.0
    partial: bytes = b""


def visit(url: str, page: Page, *, signs_in: bool = False) -> Response:
    began_at = time.monotonic()
    headers = {"Host": page.domain} | (_AUTHORIZATION if signs_in else {})
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=_TIMEOUT_S)) as connection:
        try:
            connection.request("GET", page.path, headers=headers)
            response = connection.getresponse()
            found = response.status, response.read(), "dws-last-known" in response.headers
        except (OSError, HTTPException) as error:
            partial = error.partial if isinstance(error, IncompleteRead) else b""
            return Response(0, repr(error).encode(), False, time.monotonic() - began_at, partial)
    return Response(*found, time.monotonic() - began_at)


def public_problem(page: Page, response: Response, wait_max_s: float = WAIT_MAX_S) -> str:
    if (response.status, response.body) != (200, page.content):
        return f"failed after {response.wait_s:.1f} s: {response.status} {response.body[-200:]!r}"
    return f"waited {response.wait_s:.1f} s" if response.wait_s > wait_max_s else ""


def protected_problem(response: Response, signs_in: bool) -> str:
    if SECRET not in response.body:
        return ""
    if response.is_last_known:
        return "served from the last known state"
    return "" if signs_in else "served to an anonymous visitor"


class Findings:
    """What the visitors of all hosts have seen."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.wait_max_s = WAIT_MAX_S
        #: True from a recovery until its confirmation, while the sites are meant to be closed.
        self.awaits_confirmation = False
        self._counts: Counter[str] = Counter()
        self._longest_wait_s = 0.0
        self._lock = threading.Lock()

    def count(self, response: Response) -> None:
        with self._lock:
            self._counts.update(visits=1, last_known=response.is_last_known)
            self._longest_wait_s = max(self._longest_wait_s, response.wait_s)

    def take_summary(self) -> str:
        """Describe the visits to public pages since the last call."""
        with self._lock:
            counts, self._counts = self._counts, Counter()
            wait_s, self._longest_wait_s = self._longest_wait_s, 0.0
        assert counts, "nobody visited a public page"
        return f"{counts['visits']} visits, {counts['last_known']:d} last known, longest wait {wait_s:.1f} s"


class Visitors:
    """The visitors of one host, from its start until it is switched off.

    One thread reads the `public` pages in turn, and the caller may change that list. Each protected page has
    a thread of its own, because its requests may wait for a balancer.
    """

    def __init__(
        self, name: str, url: str, public: list[Page], protected: list[Page], found: Findings
    ) -> None:
        self._name, self._url, self._findings = name, url, found
        self._stopped = threading.Event()
        self._reader = threading.Thread(target=self._read_public, args=[public], daemon=True)
        self._reader.start()
        self._others = [
            threading.Thread(target=self._read_protected, args=[it], daemon=True) for it in protected
        ]
        for thread in self._others:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._reader.join()

    def stop_and_wait(self) -> None:
        """Stop, and also wait for the last visits to the protected pages."""
        self.stop()
        for thread in self._others:
            thread.join()

    def _read_public(self, public: list[Page]) -> None:
        turns = itertools.count()
        while not self._stopped.wait(_PAUSE_S):
            if pages := public.copy():
                page, may_be_closed = pages[next(turns) % len(pages)], self._findings.awaits_confirmation
                response = visit(self._url, page)
                self._findings.count(response)
                if not (may_be_closed and response.status == 503 and _CLOSED in response.body):
                    self._report(page, public_problem(page, response, self._findings.wait_max_s))

    def _read_protected(self, page: Page) -> None:
        # A visit with the password brings the page into the gateway's caches.
        for signs_in in itertools.cycle((True, False)):
            if self._stopped.wait(3 * _PAUSE_S):
                return
            self._report(page, protected_problem(visit(self._url, page, signs_in=signs_in), signs_in))

    def _report(self, page: Page, problem: str) -> None:
        if problem:
            self._findings.problems.append(f"{time.strftime('%T')} {self._name} {''.join(page)}: {problem}")
