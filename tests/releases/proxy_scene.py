"""Domains with every kind of proxy that 0.8.0 has, and the responses that this release must keep giving.

`configure` uses the commands of 0.8.0. It has also written the proxies of `host-0.8.0.tar.xz`, so a further
domain needs a new archive.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path

import requests

from tests.support.waiting import WITHIN_S

SECRET = "public-test-header"
ERROR_PAGE = "<h1>Back soon</h1>"
_UPSTREAMS = ("rule", "root", "path", "longer", "behind", "secret", "table", "command", "hidden")

_FILE = """
name = "proxies"

[domains."table.test"]

[proxies."table.test"]
upstreams = ["{table}"]
on = ["{on}"]
request_headers_env = {{ X-Secret = "HEADER_SECRET" }}

[domains."rule.test"]
aliases = ["www.rule.test"]
rules = [
  {{ path = "/closed", block = true }},
  {{ path = "/office", allow = ["10.0.0.0/8"] }},
  {{ path = "/api/*", methods = ["POST"], proxy = ["{rule}/writes"], on = ["{on}"] }},
  {{ path = "/api/*", match_headers = {{ X-Beta = "1" }}, proxy = ["{rule}/beta"], on = ["{on}"] }},
  {{ path = "/api/*", proxy = ["{rule}/reads"], on = ["{on}"], strip_prefix = true }},
  {{ path = "/old", redirect = "/new", status = 302 }},
  {{ proxy = ["{rule}"], on = ["{on}"], request_headers = {{ X-Secret = "plain" }} }},
]

[domains."mixed.test"]
site = "/mixed"
rules = [
  {{ path = "/form", methods = ["POST"], proxy = ["{rule}/form"], on = ["{on}"] }},
  {{ path = "/api/*", proxy = ["{rule}/first"], on = ["{on}"] }},
  {{ path = "/admin/*", respond = 403, body = "refused" }},
]

[domains."hidden.test"]
rules = [{{ proxy = ["{rule}/first"], on = ["{on}"] }}]
"""

#: Each request, as its method, address and optional header, with the status and the text of its response.
#: A redirect has its target as its text. None stands for one of dws's own pages.
RESPONSES = {
    # The proxies of `dws proxy add`.
    "GET root.test/a?b=c": (200, "root: GET /a?b=c"),
    "POST root.test/": (200, "root: POST /"),
    "GET root.test/private/a": (401, None),
    "GET root.test/private/a Authorization: Basic YW5uOnB1YmxpYy10ZXN0": (200, "root: GET /private/a"),
    "GET path.test/api/a": (200, "path: GET /a"),
    "GET path.test/api/v2/a": (200, "longer: GET /api/v2/a"),
    "GET path.test/other": (404, None),
    "GET behind.test/": (200, "behind"),
    "GET behind.test/missing": (200, "behind: GET /missing"),
    "GET secret.test/": (200, f"secret: GET / {SECRET}"),
    "GET down.test/": (503, ERROR_PAGE),
    # A `[proxies]` table.
    "GET table.test/a": (200, f"table: GET /a {SECRET}"),
    # Rules. The headers of the last one apply to every request that it matches, whichever rule answers.
    "GET rule.test/a": (200, "rule: GET /a plain"),
    "GET www.rule.test/a": (200, "rule: GET /a plain"),
    "GET rule.test/api/a": (200, "rule: GET /reads/a plain"),
    "POST rule.test/api/a": (200, "rule: POST /writes/api/a plain"),
    "GET rule.test/api/a X-Beta: 1": (200, "rule: GET /beta/api/a plain"),
    "GET rule.test/old": (302, "/new"),
    "GET rule.test/closed": (403, None),
    "GET rule.test/office": (403, None),
    # Rules before a site and the proxies of commands, of which they hide all or a part.
    "GET mixed.test/": (200, "mixed"),
    "POST mixed.test/form": (200, "rule: POST /form/form"),
    "GET mixed.test/form": (200, "command: GET /form"),
    "GET mixed.test/api/a": (200, "rule: GET /first/api/a"),
    "GET mixed.test/api/v2/a": (200, "rule: GET /first/api/v2/a"),
    "GET mixed.test/admin/a": (403, "refused"),
    "GET hidden.test/": (200, "rule: GET /first/"),
    "GET hidden.test/api/a": (200, "rule: GET /first/api/a"),
}


class _Echo(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        text = f"{self.server.name}: {self.command} {self.path} {self.headers.get('x-secret', '')}"
        body = text.strip().encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *arguments: object) -> None:
        pass


@contextmanager
def upstreams(address: str = "127.0.0.1", first_port: int = 0) -> Iterator[dict[str, str]]:
    """Yield the URLs of servers that echo their name and the request. `down` refuses connections."""
    ports, urls = count(first_port, bool(first_port)), {}
    with ExitStack() as stack:
        for name in _UPSTREAMS:
            server = stack.enter_context(ThreadingHTTPServer((address, next(ports)), _Echo))
            server.name, urls[name] = name, f"http://{address}:{server.server_port}"
            (thread := threading.Thread(target=server.serve_forever, args=[0.1])).start()
            stack.callback(thread.join)
            stack.callback(server.shutdown)
        (refusing := stack.enter_context(socket.socket())).bind((address, next(ports)))
        yield urls | {"down": f"http://{address}:{refusing.getsockname()[1]}"}


def configure(run: Callable[..., object], directory: Path, urls: dict[str, str], on: str) -> None:
    """Add the domains, with their upstreams on the host `on`. `run` takes the arguments of a command."""
    for name in ("behind", "mixed"):
        (directory / name).mkdir()
        (directory / name / "index.html").write_text(name)
        run("deploy", directory / name, "--to", f"/{name}", "--domain", f"{name}.test")
    (directory / "proxies.toml").write_text(_FILE.format(on=on, **urls))
    run("apply", directory / "proxies.toml", env={"HEADER_SECRET": SECRET})
    (directory / "error.html").write_text(ERROR_PAGE)
    for arguments in (
        ("root.test", urls["root"]),
        ("path.test/api", urls["path"], "--strip-prefix"),
        ("path.test/api/v2", urls["longer"]),
        ("behind.test", urls["behind"]),
        ("secret.test", urls["secret"], "--request-header", f"X-Secret: {SECRET}"),
        ("down.test", urls["down"], "--error-page", directory / "error.html"),
        ("mixed.test/form", urls["command"]),
        ("mixed.test/api/v2", urls["hidden"]),
        ("mixed.test/admin", urls["hidden"]),
        ("hidden.test", urls["hidden"]),
        ("hidden.test/api", urls["hidden"]),
    ):
        run("proxy", "add", *arguments, "--on", on)
    (directory / "password").write_text("public-test")
    with (directory / "password").open() as typed:
        run("password", "set", "root.test/private", "ann", stdin=typed)


def wrong_responses(gateway: str) -> dict[str, tuple[int, str]]:
    """Send every request to a gateway, and return the responses that differ from RESPONSES."""
    wrong = {}
    for request, (status, text) in RESPONSES.items():
        method, address, *header = request.split(" ", 2)
        host, _, path = address.partition("/")
        headers = {"host": host} | dict(it.split(": ") for it in header)
        response = requests.request(
            method, f"{gateway}/{path}", headers=headers, allow_redirects=False, timeout=WITHIN_S
        )
        found = response.headers.get("location", response.text)
        if response.status_code != status or text not in (None, found):
            wrong[request] = response.status_code, found[:200]
    return wrong
