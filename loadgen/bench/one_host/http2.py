"""The rate at which a dws host and Caddy serve a real site to h2load over HTTP/2."""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path
from typing import Final
from urllib.parse import quote

from loadgen.bench import table
from loadgen.bench.comparison import Processes, compare
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.servers import LOOPBACK, Caddy, DwsHost
from loadgen.bench.peers import Asked, find, output_of
from loadgen.bench.response_checks import check_files, cookie_set_by, fetch
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import html_pages, precompress, read_site, write_files
from loadgen.bench.stages import Stages
from loadgen.bench.traffic import Browsers, draw_by_zipf

_CONNECTIONS: Final = 8
_STREAMS: Final = 10
_TURN_REQUESTS: Final = 8_000
#: The quality that dws uses, so that both servers send bodies of the same size.
_BROTLI_QUALITY: Final = 5
_MICROSECONDS: Final = {"us": 1, "ms": 1_000, "s": 1_000_000}
_SUMMARY: Final = re.compile(
    r"finished in (?P<duration>[\d.]+)(?P<unit>us|ms|s),.*"
    r"requests: (?P<total>\d+) total,.* (?P<succeeded>\d+) succeeded,.*"
    r"status codes: (?P<ok>\d+) 2xx,.*\((?P<body_bytes>\d+)\) data",
    re.DOTALL,
)


def parse_h2load(output: str) -> Asked:
    """Return the result in h2load's output. Only the bytes of bodies are counted.

    Raises DriverFailed unless the protocol was HTTP/2, and every request got a whole 2xx response.
    """
    if "Application protocol: h2\n" not in output:
        raise DriverFailed("h2load could not negotiate HTTP/2 with the server")
    if not (found := _SUMMARY.search(output)):
        raise DriverFailed(f"h2load printed no summary: {output.strip()[-300:]}")
    total, good = int(found["total"]), min(int(found["succeeded"]), int(found["ok"]))
    if good < total:
        raise DriverFailed(f"only {good:,} of h2load's {total:,} requests got a whole 2xx response")
    duration_us = round(float(found["duration"]) * _MICROSECONDS[found["unit"]])
    return Asked(total, int(found["body_bytes"]), duration_us, status=0, failed=0)


class _H2load:
    """A sender of browser requests over HTTP/2.

    h2load varies only the path, so all requests have the header fields with which one visitor opens a page.
    """

    program = "h2load"

    def __init__(
        self, key: str, browsers: Browsers, files: Mapping[str, bytes], processes: Processes, directory: Path
    ) -> None:
        self.key = key
        self.processes = processes
        self._browsers = browsers
        self._paths = list(files)
        self._drawn_paths = cycle(draw_by_zipf(self._paths))
        self._url_file = directory / f"{key}.urls"
        self._command = [find("h2load", "Debian package nghttp2-client"), "-i", str(self._url_file)]
        for line in browsers.traffic(html_pages(files)).request(0).strip().splitlines()[1:]:
            if not line.startswith(("Host:", "Connection:")):
                self._command += ["-H", line]

    def check_sizes(self) -> None:
        """Raise DriverFailed unless the site's bodies have as many bytes over HTTP/2 as over HTTP/1.1."""
        url, traffic = self._browsers.url, self._browsers.traffic(self._paths)
        responses = fetch(url, [traffic.request(number) for number in range(len(self._paths))])
        expected = sum(len(response.body) for response in responses)
        if (received := self._request(self._paths, 1).bytes) != expected:
            raise DriverFailed(f"{url} sent {received:,} bytes over HTTP/2, but {expected:,} over HTTP/1.1")

    def send(self, connections: int) -> Asked:
        paths = islice(self._drawn_paths, _TURN_REQUESTS // connections)
        return self._request(list(paths), connections)

    def _request(self, paths: Sequence[str], connections: int) -> Asked:
        """Request all paths on each connection."""
        self._url_file.write_text("".join(f"{self._browsers.url}{quote(path)}\n" for path in paths), "utf-8")
        load = [f"-n{len(paths) * connections}", f"-c{connections}", f"-m{_STREAMS}"]
        return parse_h2load(output_of([*self._command, *load]))


def measure_http2(run: Run, directory: Path) -> None:
    # Imported here, because the other benchmarks work without the `http` extra.
    import brotli

    run.say("h2load requests a real site over HTTP/2: a dws host, and Caddy with one thread")
    files, site = read_site(run.site), directory / "root" / "site"
    compressed = precompress(files, lambda body: brotli.compress(body, quality=_BROTLI_QUALITY))
    pages, certificate = html_pages(files), self_signed(directory / "server", LOOPBACK)
    write_files(site, files)
    with ExitStack() as stack:
        servers: dict[str, DwsHost | Caddy] = {}
        if run.wants("host-h2"):
            servers["host-h2"] = host = stack.enter_context(DwsHost(run, directory / "host", certificate))
            host.deploy(site)
        if run.wants("caddy-h2"):
            write_files(site, compressed, ".br")
            caddy = Caddy(run, directory / "caddy", site.parent, certificate, one_thread=True)
            servers["caddy-h2"] = stack.enter_context(caddy)
        senders = []
        for key, server in servers.items():
            url = f"{server.url}/{site.name}"
            browsers = Browsers(url, pages, cookie_set_by(url, pages[0]) if key == "host-h2" else "")
            check_files(browsers, files, compressed)
            sender = _H2load(key, browsers, files, server.processes, directory)
            sender.send(_CONNECTIONS)
            sender.check_sizes()
            senders.append(sender)
        os.sync()
        compare(run, senders, _CONNECTIONS)


HTTP2_STAGES: Final[Stages] = ((tuple(table.HTTP2), measure_http2),)
