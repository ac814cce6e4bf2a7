"""A page load in a newly started headless Chromium, which can reach only this host."""

import base64
import ctypes
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
import psutil

from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.servers import LOOPBACK, private_environment
from loadgen.bench.peers import Missing, find
from loadgen.bench.process_usage import family_cpu_s
from patterns.zeromq import interrupts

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
