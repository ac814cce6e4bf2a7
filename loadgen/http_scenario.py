"""Pages over HTTP: GET and PUT at a gateway, following where it leads, on connections that are kept.

What lives here: a Scenario of pages for anything that speaks HTTP, and asking a gateway who its servers are.
What must not: threads, figures. One URL is one page; a request of several asks for them in turn.

Where an answer's ETag is a BLAKE3 digest, as a dws cluster's are, the page is checked against it. The rules
for resending a request are in http_drops.
"""

import json
import os
import select
import socket
from collections import Counter
from collections.abc import Mapping
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection, IncompleteRead
from pathlib import Path
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

from blake3 import blake3

from dws.errors import IntegrityError
from dws.protocol.addresses import ascii_url
from loadgen.http_access import ANONYMOUS, Access
from loadgen.http_drops import CLOSED_ERRORS, may_retry
from loadgen.measured import Drops
from loadgen.plan import Kind, PlanError
from loadgen.scenarios import Done, PageRequest, PageRequests, Scenario, Turns
from loadgen.talk import Work

_REDIRECTS_MAX: Final = 5
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_DIGEST_CHARS: Final = 64
_PATH_SAFE: Final = "/:@!$&'()*+,;="
#: Servers that a thread keeps a connection to.
_CONNECTIONS_MAX: Final = 1024
#: As `dws token` prints it; in no argument list, and processes that are started have it, too.
_TOKEN_VARIABLE: Final = "DWS_TOKEN"


class HttpError(Exception):
    """An answer that is no success. `kind` says which."""

    def __init__(self, status: int, path: str, text: str = "") -> None:
        super().__init__(f"{path}: {text or 'the response status was ' + str(status)}")
        self.kind = f"HTTP {status}"


def check_url(url: str) -> str:
    """The URL without a slash at its end; PlanError if it is none."""
    try:
        url = ascii_url(url)
        parts = urlsplit(url)
        fault = parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0
    except ValueError:
        fault = True
    if fault or parts.query or parts.fragment:
        raise PlanError(f"invalid URL {url!r}: expected http://HOST:PORT")
    return url.rstrip("/")


def is_gateway(url: str, timeout_s: float, access: Access = ANONYMOUS) -> bool:
    """Whether a dws gateway answers there. Its health is open to all, also where pages are private.

    OSError or HTTPException if there is no answer.
    """
    links = Links(timeout_s, url, access)
    try:
        status, _, body = links.ask("GET", f"{url}/_dws/livez", accept="application/json")
        health = json.loads(body) if status == 200 else None
        return isinstance(health, dict) and health.get("status") == "healthy" and "server" in health
    except ValueError:
        return False
    finally:
        links.close()


def servers_behind(url: str, timeout_s: float, access: Access = ANONYMOUS) -> dict[str, str]:
    """HOST:PORT → name of the web servers behind a dws gateway; empty if it is something else.

    OSError or HTTPException if there is no answer.
    """
    links = Links(timeout_s, url, access)
    try:
        status, _, body = links.ask("GET", f"{url}/_dws/status")
        servers = json.loads(body)["cluster"]["servers"] if status == 200 else []
        return {urlsplit(one["http_endpoint"]).netloc: str(one["name"]) for one in servers}
    except (ValueError, KeyError, TypeError):
        return {}
    finally:
        links.close()


class Links:
    """Connections that are kept, one for each server. The credentials of `access` go below `base` alone."""

    def __init__(self, timeout_s: float, base: str = "", access: Access = ANONYMOUS) -> None:
        self.drops = Drops()
        self._base, self._access = base, access
        self._timeout_s = timeout_s
        self._links: dict[tuple[str, str], HTTPConnection] = {}

    def ask(
        self, method: str, url: str, body: bytes | None = None, token: str = "", accept: str = ""
    ) -> tuple[int, HTTPResponse, bytes]:
        """One request, one answer, read to its end."""
        scheme, _, netloc, *rest = url.split("/", 3)
        path = "/" + "".join(rest)
        key = (scheme, netloc)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        if self._access.authorization and url.startswith(f"{self._base}/"):
            headers["Authorization"] = self._access.authorization
        if accept:
            headers["Accept"] = accept
        link = self._links.get(key)
        if link is None:
            link = self._new(key)
        elif link.sock is not None and _is_readable(link.sock):
            link.close()  # The server has closed the idle connection.
        return self._exchange(key, link, method, path, body, headers)

    def _exchange(
        self, key: tuple[str, str], link: HTTPConnection, method: str, path: str, body: bytes | None,
        headers: dict[str, str],
    ) -> tuple[int, HTTPResponse, bytes]:  # fmt: skip
        is_reused = link.sock is not None
        is_connected, answer = is_reused, None
        try:
            if not is_connected:
                link.connect()
                is_connected = True
            link.request(method, path, body, headers)
            answer = link.getresponse()
            return answer.status, answer, answer.read()
        except BaseException as error:
            link.close()
            self._links.pop(key, None)
            if not (is_connected and isinstance(error, (*CLOSED_ERRORS, IncompleteRead))):
                raise
            self.drops.dropped += 1
            if answer is not None or not may_retry(method, is_reused=is_reused):
                raise
        self.drops.retried += 1
        return self._exchange(key, self._new(key), method, path, body, headers)

    def _new(self, key: tuple[str, str]) -> HTTPConnection:
        if len(self._links) >= _CONNECTIONS_MAX:
            self.close()
        scheme, netloc = key
        if scheme == "https:":
            self._links[key] = HTTPSConnection(netloc, timeout=self._timeout_s, context=self._access.tls())
        else:
            self._links[key] = HTTPConnection(netloc, timeout=self._timeout_s)
        return self._links[key]

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        self._links.clear()


def _is_readable(link: socket.socket) -> bool:
    poller = select.poll()
    poller.register(link, select.POLLIN)
    return bool(poller.poll(0))


class HttpScenario(Scenario):
    """GETs and PUTs below a URL, with the token that the environment has for it."""

    def __init__(self, work: Work, thread: int, names: Mapping[str, str], turns: Turns | None = None) -> None:
        self._base = work.http
        self._token = os.environ.get(_TOKEN_VARIABLE, "")
        self._links = Links(work.timeout_s, work.http, work.access)
        self._names = names
        self._served: Counter[str] = Counter()
        self._requests = PageRequests(work, thread, turns)

    @property
    def served(self) -> Mapping[str, int]:
        return self._served

    @property
    def drops(self) -> Drops:
        """The drops and retries since the end of the warm-up."""
        return self._links.drops

    def make(self, kind: Kind) -> PageRequest:
        return self._requests.make(kind)

    def restart(self) -> None:
        self._requests.restart()
        self._links.drops = Drops()

    def perform(self, request: PageRequest) -> Done:
        size = 0
        if isinstance(request, list):
            for name in request:
                size += len(self._page("GET", name))
            return Done(len(request), size)
        for name, source in request.items():
            data = source.read_bytes() if isinstance(source, Path) else source
            self._page("PUT", name, data)
            size += len(data)
        return Done(len(request), size)

    def _page(self, method: str, name: str, body: bytes | None = None) -> bytes:
        url = self._base + quote(name, safe=_PATH_SAFE)
        for _ in range(_REDIRECTS_MAX):
            # A token is for where it was meant to go.
            token = self._token if url.startswith(f"{self._base}/") else ""
            status, answer, data = self._links.ask(method, url, body, token)
            if status not in _REDIRECTS:
                break
            url = urljoin(url, answer.headers.get("location", ""))
        else:
            raise HttpError(status, name, f"more than {_REDIRECTS_MAX} redirects, the last to {url}")
        if not 200 <= status < 300:
            raise HttpError(status, name)
        if method == "GET":
            _check(name, data, answer.headers.get("etag", ""))
            netloc = url.split("/", 3)[2]
            self._served[self._names.get(netloc, netloc)] += 1
        return data

    def close(self) -> None:
        self._links.close()


def open_http(turns: Turns | None, work: Work, thread: int) -> Scenario:
    """One thread's scenario; OSError or HTTPException if nobody answers at the URL."""
    return HttpScenario(work, thread, servers_behind(work.http, work.timeout_s, work.access), turns)


def _check(name: str, data: bytes, etag: str) -> None:
    digest = etag.strip('"')
    if len(digest) == _DIGEST_CHARS and blake3(data).hexdigest() != digest:
        raise IntegrityError(f"the content of {name} does not match its ETag")
