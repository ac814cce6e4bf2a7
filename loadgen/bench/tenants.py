"""The tenant rows: the same pages and visitors, as one site and spread over 1,000 customers' sites.

Each row has its own cluster with keys and its own proxy gateway. Every site is a private bucket with a quota,
a domain and an access key. The requests of both rows differ only in their Host header.
"""

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from typing import Final

from dws.protocol.limits import GIB
from dws.supervisor.options import KEYS_FILE
from loadgen.bench import table
from loadgen.bench.comparison import CONNECTIONS, Sender, compare
from loadgen.bench.driving import DriverFailed
from loadgen.bench.response_checks import check_files, check_statuses, fetch
from loadgen.bench.run import Run
from loadgen.bench.site_files import html_pages, read_site
from loadgen.bench.stages import Stages
from loadgen.bench.traffic import Browsers, draw_by_zipf
from loadgen.bench.web_servers import WebCluster, web_cluster
from patterns.zeromq import interrupts

_SITES: Final = 1_000
_SITES_IF_SMALL: Final = 20
_PAGES_PER_SITE: Final = 4
_REVALIDATING_SHARE: Final = 0.4
_WARM_UP_REQUESTS: Final = 20_000
_BATCH_PAGES: Final = 100


class _DomainVisitors(Browsers):
    """Visitors who request each path on the domain of the bucket that stores it."""

    def __init__(self, url: str, referring_paths: list[str], buckets: Mapping[str, str]) -> None:
        super().__init__(url, referring_paths)
        self._buckets = buckets

    def _page_fields(self, path: str) -> str:
        own_host = f"Host: {self._parts.netloc}\r\n"
        return super()._page_fields(path).replace(own_host, f"Host: {_domain(self._buckets[path])}\r\n")


def _domain(bucket: str) -> str:
    return f"www.{bucket}.test"


def _pages(files: Mapping[str, bytes], folders: int) -> dict[str, bytes]:
    """Return a few of the site's files in each of many folders. No two pages have the same content."""
    contents = cycle(files.items())
    pages = {}
    for folder in range(folders):
        for _ in range(_PAGES_PER_SITE):
            path, content = next(contents)
            pages[f"/{folder:04}{path}"] = content + f"\n{folder:04}".encode()
    return pages


def _set_up(cluster: WebCluster, pages: Mapping[str, bytes], buckets: Mapping[str, str]) -> None:
    """Create the sites, and store each page in its bucket. `buckets` has the bucket of each path."""
    with cluster.supervisor.client(timeout_s=60) as client:
        for bucket in dict.fromkeys(buckets.values()):
            interrupts.check()
            client.create_bucket(bucket, public=False, quota_bytes=5 * GIB)
            client.add_domain(_domain(bucket), to=f"/{bucket}")
            client.create_access_key(bucket, write=[f"/{bucket}"])
        paths = list(pages)
        for start in range(0, len(paths), _BATCH_PAGES):
            interrupts.check()
            batch = paths[start : start + _BATCH_PAGES]
            client.put({f"/{buckets[path]}{path}": pages[path] for path in batch})


def _check_private(url: str, name: str) -> None:
    """Raise DriverFailed unless a page needs a token on the gateway's own address."""
    [response] = fetch(url, [Browsers(url, [name]).traffic([name]).request(0)])
    if response.status != 401:
        raise DriverFailed(f"{url}{name} returned status {response.status}, expected 401")


def _sender(
    run: Run, key: str, sites: int, pages: Mapping[str, bytes], directory: Path, stack: ExitStack
) -> Sender:
    """Start and fill the cluster of one row, check its responses, and return its sender."""
    began = time.monotonic()
    directory.mkdir()
    paths = list(pages)
    buckets = {path: f"site-{number * sites // len(paths):04}" for number, path in enumerate(paths)}
    cluster = stack.enter_context(web_cluster(run, directory, directory / KEYS_FILE))
    _set_up(cluster, pages, buckets)
    server = stack.enter_context(cluster.proxy_gateway("proxy"))
    _check_private(server.url, f"/{buckets[paths[-1]]}{paths[-1]}")
    visitors = _DomainVisitors(server.url, html_pages(pages) or paths, buckets)
    traffic = visitors.traffic(draw_by_zipf(paths), _REVALIDATING_SHARE, check_files(visitors, pages))
    check_statuses(server.url, traffic)
    run.say(f"{key} was set up in {time.monotonic() - began:.0f} s")
    return Sender(key, server.url, traffic, server.processes, directory)


def measure_tenants(run: Run, directory: Path) -> None:
    sites = _SITES_IF_SMALL if run.result.small else _SITES
    run.say(f"browsers visit one site, and {sites:,} sites: dws with keys and 2 web servers for each row")
    pages = _pages(read_site(run.site), sites)
    with ExitStack() as stack:
        senders = [
            _sender(run, key, count, pages, directory / key, stack)
            for key, count in (("tenants-one", 1), ("tenants-many", sites))
            if run.wants(key)
        ]
        os.sync()
        for sender in senders:
            sender.send(CONNECTIONS, _WARM_UP_REQUESTS)
        compare(run, senders)


TENANT_STAGES: Final[Stages] = ((tuple(table.TENANTS), measure_tenants),)
