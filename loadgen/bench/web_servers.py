"""The dws cluster and the nginx configurations that serve the browser and long-tail rows."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import dws
from dws.supervisor.node_group import GATEWAY
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from loadgen.bench.comparison import Processes
from loadgen.bench.peers import Nginx
from loadgen.bench.run import Run
from loadgen.bench.stages import nodes_of, proxy_gateway

# By default nginx closes a connection after 1,000 requests. That would cost it handshakes that dws is spared.
_KEEP_ALIVE: Final = "keepalive_requests 100000000;"
# With its default buffers of 4 KiB, nginx needs many system calls to pass on one image.
_PROXY_PASS: Final = """\
proxy_buffer_size 64k; proxy_buffers 8 64k;
location / { proxy_pass http://origin; proxy_http_version 1.1; proxy_set_header Connection ""; }"""


@dataclass(frozen=True)
class Server:
    """A running HTTP server, and all processes that work for its responses."""

    url: str
    processes: Processes


class WebCluster:
    """A running cluster with a redirecting gateway and two web servers, each of which holds every page."""

    def __init__(self, supervisor: Supervisor, directory: Path) -> None:
        self.supervisor = supervisor
        self._directory = directory

    def redirecting_gateway(self) -> Server:
        return Server(self.supervisor.node(GATEWAY).endpoint, nodes_of(self.supervisor))

    def web_server(self) -> Server:
        with self.supervisor.client() as client:
            url = next(server.http_endpoint for server in client.status().servers if server.http_endpoint)
        return Server(url, nodes_of(self.supervisor))

    @contextmanager
    def proxy_gateway(self, name: str, *flags: str) -> Iterator[Server]:
        """Run a proxy gateway with default settings, apart from `flags`. `name` names its directory."""
        directory, keys = self._directory / name, self.supervisor.keys
        directory.mkdir()
        key_flags = ("--keys", str(keys)) if keys else ()
        with proxy_gateway(self.supervisor.endpoint, directory, *key_flags, *flags) as node:
            yield Server(node.endpoint, [*nodes_of(self.supervisor), (node.name, node.pid or 0)])


@contextmanager
def web_cluster(run: Run, directory: Path, keys: Path | None = None) -> Iterator[WebCluster]:
    run.result.versions["dws"] = dws.__version__
    options = ClusterOptions(
        data=directory / "dws", webservers=2, port=0, http_port=0, keys=keys, restart=False
    )
    with Supervisor(options) as supervisor:
        yield WebCluster(supervisor, directory)


@contextmanager
def nginx_files(
    run: Run, directory: Path, root: Path, pem: Path | None = None, *, precompressed: bool = False
) -> Iterator[Server]:
    """Run nginx on the files below `root`. With `pem`, it uses HTTPS.

    With `precompressed`, nginx prefers a file's `.gz` sibling, which costs a system call if there is none.
    """
    config = _KEEP_ALIVE + ("gzip_static on; gzip_vary on;" if precompressed else "")
    with Nginx(directory, root, pem, http_config=config) as nginx:
        run.result.versions["nginx"] = nginx.version
        yield Server(nginx.https_url or nginx.url, [("nginx", nginx.pid)])


@contextmanager
def nginx_proxy(directory: Path, origin: Server) -> Iterator[Server]:
    """Run nginx as a proxy without a cache, which keeps its connections to `origin` open."""
    upstream = f"upstream origin {{ server {urlsplit(origin.url).netloc}; keepalive 64; {_KEEP_ALIVE} }}"
    with Nginx(directory, directory, http_config=upstream + _KEEP_ALIVE, server_config=_PROXY_PASS) as nginx:
        yield Server(nginx.url, [*origin.processes, ("nginx proxy", nginx.pid)])
