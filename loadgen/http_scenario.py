"""Pages over HTTP: GET and PUT at a gateway, following where it leads, on connections that are kept.

What lives here: a Scenario of pages for anything that speaks HTTP, and asking a gateway who its servers are.
What must not: threads, figures. One URL is one page; a request of several asks for them in turn.

Where an answer's ETag is a BLAKE3 digest, as a dws cluster's are, the page is checked against it.
"""

import json
import os
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urljoin, urlsplit

from blake3 import blake3
from msgspec.structs import replace

from dws.errors import IntegrityError
from dws.protocol.addresses import ascii_url
from loadgen.http_access import ANONYMOUS, Access
from loadgen.http_connections import Links
from loadgen.measured import Drops
from loadgen.plan import Kind, PlanError
from loadgen.scenarios import Done, PageRequest, PageRequests, Scenario, Turns
from loadgen.talk import Work

_REDIRECTS_MAX: Final = 5
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_DIGEST_CHARS: Final = 64
_PATH_SAFE: Final = "/:@!$&'()*+,;="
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
    """Whether a dws gateway answers there; OSError if nobody does. Its health is open to all."""
    health = _json_at(url, "/_dws/livez", timeout_s, access)
    return isinstance(health, dict) and health.get("status") == "healthy" and "server" in health


def servers_behind(url: str, timeout_s: float, access: Access = ANONYMOUS) -> dict[str, str]:
    """HOST:PORT → name of the web servers behind a dws gateway; empty if it is something else.

    OSError if there is no answer.
    """
    status = _json_at(url, "/_dws/status", timeout_s, access)
    try:
        servers = status["cluster"]["servers"]
        return {urlsplit(one["http_endpoint"]).netloc: str(one["name"]) for one in servers}
    except (ValueError, KeyError, TypeError):
        return {}


def _json_at(url: str, path: str, timeout_s: float, access: Access) -> Any:
    """Return the JSON that a server has at a path, or None if it answers with anything else."""
    with closing(Links(timeout_s, url, access)) as links:
        status, _, body = links.ask("GET", url + path, accept="application/json")
    try:
        return json.loads(body) if status == 200 else None
    except ValueError:
        return None


class HttpScenario(Scenario):
    """GETs and PUTs below a URL, with the token that the environment has for it."""

    def __init__(self, work: Work, thread: int, names: Mapping[str, str], turns: Turns | None = None) -> None:
        self._base = work.http
        token = "".join(os.environ.get(_TOKEN_VARIABLE, "").split())
        authorization = work.access.authorization or (f"Bearer {token}" if token else "")
        self._links = Links(work.timeout_s, work.http, replace(work.access, authorization=authorization))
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
            status, headers, data = self._links.ask(method, url, body)
            if status not in _REDIRECTS:
                break
            url = urljoin(url, headers.get("location", ""))
        else:
            raise HttpError(status, name, f"more than {_REDIRECTS_MAX} redirects, the last to {url}")
        if not 200 <= status < 300:
            raise HttpError(status, name)
        if method == "GET":
            _check(name, data, headers.get("etag", ""))
            netloc = url.split("/", 3)[2]
            self._served[self._names.get(netloc, netloc)] += 1
        return data

    def close(self) -> None:
        self._links.close()


def open_http(turns: Turns | None, work: Work, thread: int) -> Scenario:
    """One thread's scenario; OSError if nobody answers at the URL."""
    return HttpScenario(work, thread, servers_behind(work.http, work.timeout_s, work.access), turns)


def _check(name: str, data: bytes, etag: str) -> None:
    digest = etag.strip('"')
    if len(digest) == _DIGEST_CHARS and blake3(data).hexdigest() != digest:
        raise IntegrityError(f"the content of {name} does not match its ETag")
