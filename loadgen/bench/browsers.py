"""The browser rows: visitors request the pages of a real site from dws and from nginx."""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from dws.runtime.processes import node_environment, tls_flags
from dws.supervisor.options import KEYS_FILE
from loadgen.bench import table
from loadgen.bench.comparison import CONNECTIONS, Sender, compare
from loadgen.bench.driving import DriverFailed
from loadgen.bench.peers import self_signed
from loadgen.bench.response_checks import check_files, check_statuses, cookie_set_by
from loadgen.bench.run import Run
from loadgen.bench.site_files import html_pages, precompress, read_site, write_files
from loadgen.bench.stages import Stages
from loadgen.bench.traffic import Browsers, draw_by_zipf
from loadgen.bench.web_servers import Server, WebCluster, nginx_files, web_cluster

_MIXED_SHARE: Final = 0.4
#: A count and not a duration, so that a slow server gets as warm as a fast one.
_WARM_UP_REQUESTS: Final = 20_000
_STORE_TIMEOUT_S: Final = 120.0
#: The `dws` command that stores each folder of the site.
_STORE_COMMANDS: Final = {"ordinary": "put", "released": "deploy"}


@dataclass(frozen=True)
class _Target:
    """A kind of server, and the folder in which it serves the site."""

    server: str
    folder: str = "ordinary"


@dataclass(frozen=True)
class _Comparison:
    """Rows that get the same traffic in alternating turns."""

    rows: dict[str, _Target]
    revalidating_share: float = _MIXED_SHARE
    connections: int = CONNECTIONS


# Each copy of the site has its own gateway. In a shared one, the copies would compete for its cache.
_PROXY, _RELEASED = _Target("proxy"), _Target("released proxy", "released")
_NGINX, _DIRECT = _Target("nginx"), _Target("web server")
_HTTP_COMPARISONS: Final = (
    _Comparison({"browser-first": _PROXY, "nginx-first": _NGINX, "released-first": _RELEASED}, 0.0),
    _Comparison(
        {"browser-mixed": _PROXY, "nginx-mixed": _NGINX, "released-mixed": _RELEASED, "http-site": _DIRECT}
    ),
    _Comparison({"browser-return": _PROXY, "nginx-return": _NGINX, "released-return": _RELEASED}, 1.0),
    _Comparison(
        {"http-proxy-256": _PROXY, "http-nginx-256": _NGINX, "http-site-256": _DIRECT}, connections=256
    ),
    _Comparison(
        {"http-proxy-idle": _PROXY, "http-nginx-idle": _NGINX, "http-site-idle": _DIRECT}, connections=1
    ),
    _Comparison({"http-workers-1": _PROXY, "http-workers-2": _Target("two workers")}, connections=64),
    _Comparison(
        {"ordinary-redirect": _Target("redirect"), "released-redirect": _Target("redirect", "released")}, 0.0
    ),
)
_HTTPS_COMPARISONS: Final = (_Comparison({"https-proxy": _PROXY, "https-nginx": _NGINX}),)


class _SiteBenchmark:
    """One site on all servers. A server is started, filled and checked only if a chosen row needs it.

    Args:
        stack: Stops the servers when it is closed.
        pem: A certificate with its key. If given, the servers use HTTPS and the cluster has keys.
    """

    def __init__(self, run: Run, directory: Path, stack: ExitStack, pem: Path | None) -> None:
        self._run = run
        self._directory = directory
        self._stack = stack
        self._pem = pem
        self._files = read_site(run.site)
        self._pages = html_pages(self._files)
        self._drawn_pages = draw_by_zipf(self._pages)
        self._drawn_files = draw_by_zipf(list(self._files))
        self._compressed = precompress(self._files)
        self._cluster: WebCluster | None = None
        self._servers: dict[str, Server] = {}
        self._visitors: dict[_Target, tuple[Browsers, dict[str, str]]] = {}
        write_files(directory / "site", self._files)

    def measure(self, comparisons: Sequence[_Comparison]) -> None:
        chosen = [
            replace(each, rows={key: target for key, target in each.rows.items() if self._run.wants(key)})
            for each in comparisons
        ]
        # Store everything first, because a later deploy would empty caches that are already warm.
        targets = {target for comparison in chosen for target in comparison.rows.values()}
        for folder in sorted({target.folder for target in targets - {_NGINX}}):
            self._store(folder)
        for comparison in chosen:
            if comparison.rows:
                self._compare(comparison)

    def _compare(self, comparison: _Comparison) -> None:
        new_targets = [target for target in comparison.rows.values() if target not in self._visitors]
        for target in new_targets:
            self._visitors[target] = self._first_visit(target)
        senders = [self._sender(key, target, comparison) for key, target in comparison.rows.items()]
        os.sync()
        for sender, target in zip(senders, comparison.rows.values(), strict=True):
            if target in new_targets:
                sender.send(comparison.connections, _WARM_UP_REQUESTS)
        compare(self._run, senders, comparison.connections)

    def _sender(self, key: str, target: _Target, comparison: _Comparison) -> Sender:
        """Return the sender for a row, after checking the server's responses to its traffic."""
        redirects = target.server == "redirect"
        browsers, validators = self._visitors[target]
        # A gateway serves a release's assets itself, so only pages are redirected on both kinds of site.
        paths = self._drawn_pages if redirects else self._drawn_files
        traffic = browsers.traffic(paths, comparison.revalidating_share, validators)
        check_statuses(browsers.url, traffic, redirects=redirects)
        server = self._server(target.server)
        return Sender(key, server.url, traffic, server.processes, self._directory)

    def _first_visit(self, target: _Target) -> tuple[Browsers, dict[str, str]]:
        """Request every file, which also fills the server's caches. Return the visitors and validators."""
        server = self._server(target.server)
        url = f"{server.url}/{target.folder}"
        cookie = ""
        if target.folder == "released":
            cookie = cookie_set_by(f"{self._server(_RELEASED.server).url}/{target.folder}", self._pages[0])
        browsers = Browsers(url, self._pages, cookie)
        if target.server == "redirect":
            return browsers, {}
        if target.server == "two workers":
            self._warm_up_workers(server, browsers)
        return browsers, check_files(browsers, self._files, self._compressed)

    def _warm_up_workers(self, server: Server, browsers: Browsers) -> None:
        """Request every file on several connections, because each worker has its own cache."""
        paths = [path for path in self._files for _ in range(8)]
        sender = Sender("warm-up", server.url, browsers.traffic(paths), (), self._directory)
        sender.send(CONNECTIONS, len(paths))

    def _server(self, kind: str) -> Server:
        if kind not in self._servers:
            self._servers[kind] = self._stack.enter_context(self._running(kind))
        return self._servers[kind]

    @contextmanager
    def _running(self, kind: str) -> Iterator[Server]:
        if kind == "nginx":
            root = self._directory / "nginx-root"
            write_files(root / _NGINX.folder, self._files)
            write_files(root / _NGINX.folder, self._compressed, ".gz")
            directory = self._directory / "nginx"
            with nginx_files(self._run, directory, root, self._pem, precompressed=True) as server:
                yield server
        elif kind == "web server":
            yield self._running_cluster().web_server()
        elif kind == "redirect":
            yield self._running_cluster().redirecting_gateway()
        else:
            flags = [*tls_flags(self._pem, self._pem)] if self._pem else []
            flags += ["--workers", "2" if kind == "two workers" else "1"]
            with self._running_cluster().proxy_gateway(kind, *flags) as server:
                yield server

    def _running_cluster(self) -> WebCluster:
        if self._cluster is None:
            keys = self._directory / KEYS_FILE if self._pem else None
            self._cluster = self._stack.enter_context(web_cluster(self._run, self._directory, keys))
        return self._cluster

    def _store(self, folder: str) -> None:
        supervisor = self._running_cluster().supervisor
        command = [sys.executable, "-P", "-m", "dws", _STORE_COMMANDS[folder], str(self._directory / "site")]
        command += ["--to", f"/{folder}", "--balancer", supervisor.endpoint]
        command += ["--keys", str(supervisor.keys)] if supervisor.keys else []
        result = subprocess.run(
            command, env=node_environment(), stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=_STORE_TIMEOUT_S, check=False,
        )  # fmt: skip
        if result.returncode:
            raise DriverFailed(f"cannot store the site: {result.stderr.strip()}")


def measure_http(run: Run, directory: Path) -> None:
    run.say("browsers visit a real site: dws with 2 web servers, and nginx")
    with ExitStack() as stack:
        _SiteBenchmark(run, directory, stack, None).measure(_HTTP_COMPARISONS)


def measure_https(run: Run, directory: Path) -> None:
    run.say("browsers visit a real site over HTTPS: dws with keys, and nginx")
    with ExitStack() as stack:
        _SiteBenchmark(run, directory, stack, self_signed(directory)).measure(_HTTPS_COMPARISONS)


BROWSER_STAGES: Final[Stages] = (
    (tuple(table.BROWSERS), measure_http),
    (tuple(table.BROWSERS_HTTPS), measure_https),
)
