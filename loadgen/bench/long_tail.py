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
from patterns.zeromq import interrupts

VISITORS: Final = 5_000

# These lengths have no common factor, so the combinations of page, referrer and visitor do not repeat.
_PAGE_DRAWS: Final = 200_000
_REFERRER_DRAWS: Final = 10_007
_VISITOR_DRAWS: Final = 50_021

_PLATFORMS: Final = {
    "Windows": "Windows NT 10.0; Win64; x64",
    "macOS": "Macintosh; Intel Mac OS X 10_15_7",
    "Linux": "X11; Linux x86_64",
}
_LANGUAGES: Final = ("en-US,en;q=0.9", "en-GB,en;q=0.9", "de-DE,de;q=0.9,en;q=0.8", "ja,en-US;q=0.9,en;q=0.8")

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


def draw_by_zipf(paths: Sequence[str], count: int) -> list[str]:
    """Draw paths so that the path of rank n has weight 1/n. Ranks are independent of names and sizes."""
    rng = random.Random("zipf")
    ranked = rng.sample(sorted(paths), len(paths))
    return rng.choices(ranked, [1 / rank for rank in range(1, len(ranked) + 1)], k=count)


def browser_traffic(url: str, paths: Sequence[str]) -> list[list[str]]:
    """Return a `Sender`'s columns for browsers that request images evenly. Every server gets the same."""
    rng = random.Random("visitors")
    visitors = [_visitor_fields(rng) for _ in range(VISITORS)]
    referrers = [f"Referer: {url}{path}\r\n" for path in draw_by_zipf(_GALLERIES, _REFERRER_DRAWS)]
    images = random.Random("even").choices([_image_fields(url, path) for path in paths], k=_PAGE_DRAWS)
    return [images, referrers, rng.choices(visitors, k=_VISITOR_DRAWS)]


def _image_fields(url: str, path: str) -> str:
    return (
        f"GET {path} HTTP/1.1\r\n"
        f"Host: {urlsplit(url).netloc}\r\n"
        "Connection: keep-alive\r\n"
        "Accept: image/avif,image/webp,image/apng,image/svg+xml,image/*,*/*;q=0.8\r\n"
        "Sec-Fetch-Site: same-origin\r\nSec-Fetch-Mode: no-cors\r\nSec-Fetch-Dest: image\r\n"
    )


def _visitor_fields(rng: random.Random) -> str:
    """Return the header lines that are the same in all requests of one visitor, and the final empty line."""
    platform, version = rng.choice(list(_PLATFORMS)), rng.randrange(124, 132)
    cookies = [f"_ga=GA1.1.{rng.getrandbits(30)}.{rng.getrandbits(31)}", f"session={rng.randbytes(16).hex()}"]
    return (
        f"User-Agent: Mozilla/5.0 ({_PLATFORMS[platform]}) AppleWebKit/537.36 (KHTML, like Gecko) "
        f"Chrome/{version}.0.0.0 Safari/537.36\r\n"
        f'sec-ch-ua-platform: "{platform}"\r\n'
        "Accept-Encoding: gzip, deflate, br, zstd\r\n"
        f"Accept-Language: {rng.choice(_LANGUAGES)}\r\n"
        f"Cookie: {'; '.join(cookies)}\r\n\r\n"
    )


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
            senders.append(Sender(key, url, browser_traffic(url, paths), directory))
        for sender in senders:
            # A count and not a duration, so that a slow server's cache is as full as a fast server's.
            sender.send(CONNECTIONS, len(paths))
        compare(run, senders)
