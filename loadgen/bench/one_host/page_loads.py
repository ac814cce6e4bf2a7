"""The time in which Chromium loads a page with many images from a distant dws host, and from Caddy.

Caddy sends no Cache-Control field, so browsers reuse a file without asking for a tenth of the file's age.
Its second visits are therefore measured both with new files and with old ones.
"""

import os
import random
import struct
import time
import zlib
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

from loadgen.bench import table
from loadgen.bench.checked_requests import get, send
from loadgen.bench.comparison import in_turn, turn_count
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.chromium import Chromium, PageLoad
from loadgen.bench.one_host.servers import LOOPBACK, Caddy, Certificate, DwsHost
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import write_files
from loadgen.drill.relay import Relay

_IMAGES: Final = 80
#: A square of random pixels with this side takes 20 KB.
_IMAGE_SIDE: Final = 82
_ROUND_TRIP_S: Final = 0.05
_PAGE: Final = "/gallery.html"
_MONTH_S: Final = 30 * 24 * 3600
#: The image names of each site. The bundled site has the names that Astro gives to images.
_IMAGE_NAMES: Final = {"plain": "images/photo-{0}.png", "bundled": "_astro/photo-{0}.Bx{0:02}kQ_a.png"}
_CADDY_CACHING: Final = """\
header /bundled/_astro/* Cache-Control "public, max-age=31536000, immutable"
    header /bundled/*.html Cache-Control no-cache"""


@dataclass(frozen=True)
class _Visitor:
    """A person who visits one site twice. The keys name the rows of the two visits."""

    server: str
    site: str
    second_key: str
    second_source: str
    first_key: str = ""
    file_age_s: int = 0


_VISITORS: Final = (
    _Visitor("host", "plain", "host-revisit", "revalidated", first_key="host-visit"),
    _Visitor("caddy", "plain", "caddy-revisit", "revalidated", first_key="caddy-visit"),
    _Visitor("caddy", "plain", "caddy-revisit-old", "cached", file_age_s=_MONTH_S),
    _Visitor("host", "bundled", "host-bundled", "cached"),
    _Visitor("caddy", "bundled", "caddy-bundled", "cached"),
)


def check_page_load(url: str, load: PageLoad, source: str) -> None:
    """Raise DriverFailed unless all requests used HTTP/2, and all images are shown and have this source."""
    if load.shown_images != _IMAGES:
        raise DriverFailed(f"{url} showed {load.shown_images} images, expected {_IMAGES}")
    if others := load.protocols - {"h2"}:
        raise DriverFailed(f"{url} was loaded over {', '.join(sorted(others))}, expected HTTP/2")
    if (sources := Counter(load.image_sources))[source] != _IMAGES:
        counts = ", ".join(f"{count} {name}" for name, count in sources.items())
        raise DriverFailed(f"the images of {url} were {counts}, expected {_IMAGES} {source}")


def _png(seed: str) -> bytes:
    rng = random.Random(seed)
    rows = b"".join(b"\0" + rng.randbytes(3 * _IMAGE_SIDE) for _ in range(_IMAGE_SIDE))
    rgb_header = struct.pack(">II5B", _IMAGE_SIDE, _IMAGE_SIDE, 8, 2, 0, 0, 0)
    chunks = {b"IHDR": rgb_header, b"IDAT": zlib.compress(rows), b"IEND": b""}
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        len(data).to_bytes(4) + kind + data + zlib.crc32(kind + data).to_bytes(4)
        for kind, data in chunks.items()
    )


def _gallery(site: str) -> dict[str, bytes]:
    names = [_IMAGE_NAMES[site].format(number) for number in range(_IMAGES)]
    tags = "".join(f'<img src="{name}" width="{_IMAGE_SIDE}" height="{_IMAGE_SIDE}">\n' for name in names)
    page = f'<!doctype html>\n<title>Gallery</title>\n<link rel="icon" href="data:,">\n{tags}'
    return {_PAGE: page.encode()} | {f"/{name}": _png(name) for name in names}


def _serve(run: Run, stack: ExitStack, kind: str, root: Path, certificate: Certificate) -> str:
    """Start a server for the sites in `root`, and check its responses. Return its URL behind the delay."""
    directory = root.with_name(kind)
    server: DwsHost | Caddy
    if kind == "host":
        server = host = stack.enter_context(DwsHost(run, directory, certificate))
        for site in _IMAGE_NAMES:
            host.deploy(root / site)
    else:
        server = stack.enter_context(Caddy(run, directory, root, certificate, directives=_CADDY_CACHING))
    for site in _IMAGE_NAMES:
        send(server.url, [get(f"{server.url}/{site}{path}", body) for path, body in _gallery(site).items()])
    relay = stack.enter_context(Relay(round_trip_s=_ROUND_TRIP_S))
    _, port = relay.listen((LOOPBACK, 0), (LOOPBACK, server.port))
    return f"https://{LOOPBACK}:{port}"


def _set_age(site: Path, age_s: int) -> None:
    modified = time.time() - age_s
    for file in site.rglob("*"):
        os.utime(file, (modified, modified))


def measure_page_loads(run: Run, directory: Path) -> None:
    run.say("Chromium loads a page with 80 images over a round trip of 50 ms: a dws host, and Caddy")
    root, certificate = directory / "root", self_signed(directory / "server", LOOPBACK)
    browser = Chromium(certificate[0])
    visitors = [visitor for visitor in _VISITORS if run.wants(visitor.first_key, visitor.second_key)]
    for site in _IMAGE_NAMES:
        write_files(root / site, _gallery(site))
    times_ms: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        kinds = sorted({visitor.server for visitor in visitors})
        urls = {kind: _serve(run, stack, kind, root, certificate) for kind in kinds}
        stack.enter_context(run.watched())
        for turn in range(turn_count(run)):
            for visitor in in_turn(run, visitors, turn):
                url = f"{urls[visitor.server]}/{visitor.site}{_PAGE}"
                _set_age(root / visitor.site, visitor.file_age_s)
                visits = {visitor.first_key: "downloaded", visitor.second_key: visitor.second_source}
                for key, source in visits.items():
                    load = browser.visit(url, directory / f"{visitor.second_key}-{turn}")
                    check_page_load(url, load, source)
                    times_ms[key].append(load.load_ms)
    run.result.versions["Chromium"] = browser.version
    for key in filter(run.wants, table.PAGE_LOADS):
        run.note(key, median(times_ms[key]))
