"""The long tail, where a cache hardly helps: many images that are requested evenly."""

import os
import random
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dws.primitives.grouping import grouped
from dws.protocol.limits import KIB
from loadgen.bench.checked_requests import get, send
from loadgen.bench.comparison import CONNECTIONS, Sender, compare
from loadgen.bench.one_host.servers import DwsHost
from loadgen.bench.peers import Nginx
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_files
from loadgen.bench.traffic import Browsers, draw_evenly
from patterns.zeromq import interrupts

_IMAGE_BYTES: Final = 32 * KIB
_BATCH_FILES: Final = 500
_CHECKED_FILES: Final = 100
_GALLERIES: Final = [f"/gallery/{number}.html" for number in range(1_000)]
# By default nginx closes a connection after 1,000 requests. That would cost it handshakes that dws is spared.
_KEEP_ALIVE: Final = "keepalive_requests 100000000;"
# With its default buffers of 4 KiB, nginx needs many system calls to pass on one image.
_PROXY_PASS: Final = """\
proxy_buffer_size 64k; proxy_buffers 8 64k;
location / { proxy_pass http://origin; proxy_http_version 1.1; proxy_set_header Connection ""; }"""


def _images(paths: Sequence[str]) -> dict[str, bytes]:
    """Return distinct, incompressible content for each path. The same path always gets the same content."""
    return {path: random.Random(path).randbytes(_IMAGE_BYTES) for path in paths}


def _nginx_proxy(directory: Path, origin: Nginx) -> Nginx:
    """Return an nginx that is a proxy without a cache, and keeps its connections to `origin` open."""
    upstream = f"upstream origin {{ server {urlsplit(origin.url).netloc}; keepalive 64; {_KEEP_ALIVE} }}"
    return Nginx(directory, directory, http_config=upstream + _KEEP_ALIVE, server_config=_PROXY_PASS)


def measure_long_tail(run: Run, directory: Path) -> None:
    run.say("the long tail: a dws host, and nginx in front of nginx")
    paths = [f"/images/{number}.jpg" for number in range(run.sizes.disk_pages)]
    with ExitStack() as stack:
        servers: dict[str, str] = {}
        if run.wants("nginx-tail"):
            root = directory / "files"
            origin = stack.enter_context(Nginx(directory / "origin", root, http_config=_KEEP_ALIVE))
            proxy = stack.enter_context(_nginx_proxy(directory / "nginx", origin))
            run.result.versions["nginx"] = proxy.version
            servers["nginx-tail"] = proxy.url
            for batch in grouped(paths, _BATCH_FILES):
                interrupts.check()
                write_files(root, _images(batch))
        if run.wants("host-tail"):
            host = stack.enter_context(DwsHost(run, directory / "host"))
            servers["host-tail"] = host.url
            with host.client(timeout_s=60) as client:
                for batch in grouped(paths, _BATCH_FILES):
                    interrupts.check()
                    client.put(_images(batch))
        os.sync()
        senders = []
        for key, url in servers.items():
            # wrk would not notice a redirect or a wrong body.
            send(url, [get(url + path, image) for path, image in _images(paths[:_CHECKED_FILES]).items()])
            senders.append(Sender(key, url, Browsers(url, _GALLERIES).traffic(draw_evenly(paths)), directory))
        for sender in senders:
            # A count and not a duration, so that a slow server's cache is as full as a fast server's.
            sender.send(CONNECTIONS, len(paths))
        compare(run, senders)
