"""Single HTTP requests that are never retried, and whose paths are sent exactly as they are written."""

from contextlib import closing
from http.client import HTTPMessage
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

from dws.protocol.names import format_version
from tests.support.launcher.launch import Cluster
from tests.web.sites.protocols import connect

REDIRECTS_MAX = 4


class Answer(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def cookie(self) -> str:
        return str(self.headers["set-cookie"]).partition(";")[0]


def ask(url: str, method: str = "GET", body: object = None, *, token: str = "", **fields: str) -> Answer:
    """Send a request on a new connection. Of an event stream, only the first event is read."""
    headers = {name.replace("_", "-"): value for name, value in fields.items()}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    with closing(connect(url)) as connection:
        connection.request(method, url.partition(urlsplit(url).netloc)[2], body, headers)
        response = connection.getresponse()
        is_endless = method == "GET" and "event-stream" in response.headers.get("content-type", "")
        content = next(it for it in response if it.startswith(b"data:")) if is_endless else response.read()
        return Answer(response.status, response.headers, content)


def follow(url: str, method: str = "GET", **fields: str) -> Answer:
    """Send a request, and follow 302s as clients do: credentials are not sent to another server."""
    answer = ask(url, method, **fields)
    for _ in range(REDIRECTS_MAX):
        if answer.status != 302:
            break
        previous, url = url, urljoin(url, answer.headers["location"])
        if urlsplit(url).netloc != urlsplit(previous).netloc:
            fields = {
                name: it for name, it in fields.items() if name.lower() not in ("authorization", "token")
            }
        answer = ask(url, method, **fields)
    return answer


def is_healthy(url: str) -> bool:
    try:
        return ask(f"{url}/health").status == 200
    except ConnectionError:
        return False


def version_path(cluster: Cluster, name: str) -> str:
    """Return the URL path of the page's current version."""
    [stat] = cluster.admin.stat([name])
    return f"/_dws/version/{cluster.admin.status().cluster.hex()}/{format_version(stat.record.version)}{name}"
