"""The time in which Chromium loads a page with many images from a distant dws host, and from Caddy.

Caddy sends no Cache-Control field, so browsers reuse a file without asking for a tenth of the file's age.
Its second visits are therefore measured both with new files and with old ones.
"""

import base64
import ctypes
import hashlib
import os
import random
import struct
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import msgspec
import psutil

from loadgen.bench import table
from loadgen.bench.checked_requests import get, send
from loadgen.bench.one_host.servers import LOOPBACK, Caddy, Certificate, DwsHost, private_environment
from loadgen.bench.peers import DriverFailed, Missing, find
from loadgen.bench.process_usage import family_cpu_s
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import write_files
from loadgen.drill.relay import Relay
from patterns.zeromq import interrupts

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
_FLAGS: Final = (
    "--headless=new",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-extensions",
    "--disable-gpu",
    "--no-proxy-server",
    f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {LOOPBACK}",
)
_LOAD_TIMEOUT_S: Final = 60
_IDLE_SAMPLE_S: Final = 0.25
_IDLE_SAMPLES_MAX: Final = 40
_IDLE_CPU_S: Final = 0.03
_EXIT_TIMEOUT_S: Final = 5
_PR_SET_CHILD_SUBREAPER: Final = 36

# The Resource Timing standard gives a transfer size of 0 for a cache hit, and of 300 for a revalidation.
_REPORT_SCRIPT: Final = """
const [page] = performance.getEntriesByType("navigation");
const images = performance.getEntriesByType("resource").filter(entry => entry.initiatorType === "img");
const requested = [page, ...images].filter(entry => entry.transferSize > 0);
return {
  load_ms: page.loadEventStart,
  protocols: requested.map(entry => entry.nextHopProtocol),
  shown_images: [...document.images].filter(image => image.naturalWidth > 0).length,
  image_sources: images.map(entry => ({0: "cached", 300: "revalidated"})[entry.transferSize] ?? "downloaded"),
};
"""


class PageLoad(msgspec.Struct, frozen=True):
    """The browser's report of one visit. An image's source is `downloaded`, `revalidated` or `cached`."""

    load_ms: float
    protocols: set[str]
    shown_images: int
    image_sources: list[str]


class Chromium:
    """A browser that trusts `certificate`. Its `version` is known after the first visit."""

    def __init__(self, certificate: Path) -> None:
        self._program = find("chromium", "Debian package chromium")
        self._driver = find("chromedriver", "Debian package chromium-driver")
        # Ignoring all certificate errors would also turn off the browser's cache.
        self._flags = [*_FLAGS, f"--ignore-certificate-errors-spki-list={_public_key_digest(certificate)}"]
        if os.geteuid() == 0:
            self._flags.append("--no-sandbox")
        self.version = ""

    def visit(self, url: str, profile: Path) -> PageLoad:
        """Start the browser, load a page and quit. The cache and the cookies stay in `profile`."""
        try:
            from selenium.common import WebDriverException
            from selenium.webdriver import Chrome, ChromeOptions, ChromeService
        except ImportError:
            raise Missing("selenium (install the `bench` extra)") from None
        options = ChromeOptions()
        options.binary_location = self._program
        for flag in (*self._flags, f"--user-data-dir={profile}"):
            options.add_argument(flag)
        # In its own session, the browser does not get Ctrl-C, and can be closed in order.
        service = ChromeService(
            self._driver, env=private_environment(profile), popen_kw={"start_new_session": True}
        )
        try:
            with _adopting_orphans(), Chrome(options, service) as browser:
                self.version = browser.capabilities["browserVersion"]
                browser.set_page_load_timeout(_LOAD_TIMEOUT_S)
                browser.get("about:blank")
                _wait_until_idle(service.process.pid)
                browser.get(url)
                load = msgspec.convert(browser.execute_script(_REPORT_SCRIPT), PageLoad)
                # The browser writes its cache after the load event.
                _wait_until_idle(service.process.pid)
                return load
        except WebDriverException as error:
            raise DriverFailed(f"Chromium could not load {url}: {error.msg}") from error


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Adopt and await the processes that outlive the browser. Their CPU time would count as foreign load."""
    prctl, own = ctypes.CDLL(None).prctl, psutil.Process()
    earlier = set(own.children())
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        psutil.wait_procs(set(own.children()) - earlier, _EXIT_TIMEOUT_S)
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _wait_until_idle(pid: int) -> None:
    """Wait until a process and its children use almost no CPU time, or for ten seconds at most."""
    before_s = 0.0
    for _ in range(_IDLE_SAMPLES_MAX):
        used_s = family_cpu_s([("browser", pid)])
        if used_s and abs(used_s - before_s) < _IDLE_CPU_S:
            return
        before_s = used_s
        interrupts.sleep(_IDLE_SAMPLE_S)


def _public_key_digest(certificate: Path) -> str:
    # Imported here, because the other benchmarks work without the `http` extra.
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    key = x509.load_pem_x509_certificate(certificate.read_bytes()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return base64.b64encode(digest).decode()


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
        for turn in run.turns:
            for visitor in run.in_turn(visitors, turn):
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
