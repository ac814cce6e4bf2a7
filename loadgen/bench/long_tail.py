"""The rows in which a cache hardly helps: many images that are requested evenly, or only once."""

import os
import random
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from urllib.parse import quote
from uuid import uuid4
from xml.etree import ElementTree

from dws.protocol.limits import KIB
from dws.supervisor.supervisor import Supervisor
from loadgen.bench import table
from loadgen.bench.bucket import Bucket
from loadgen.bench.comparison import CONNECTIONS, Processes, Sender, compare
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.servers import DwsHost
from loadgen.bench.response_checks import check_files, check_statuses
from loadgen.bench.run import Run
from loadgen.bench.s3 import dws_bucket, weed_bucket
from loadgen.bench.site_files import write_files
from loadgen.bench.stages import Stages, nodes_of
from loadgen.bench.traffic import Browsers, Traffic, draw_each_once, draw_evenly
from loadgen.bench.web_servers import Server, nginx_files, nginx_proxy, web_cluster
from patterns.zeromq import interrupts

_IMAGE_BYTES: Final = 32 * KIB
_BATCH_FILES: Final = 500
_CHECKED_FILES: Final = 100
_WARM_UP_FILES: Final = 1_000
_UPLOAD_CONNECTIONS: Final = 64
_LISTED_KEYS: Final = 1_000
#: The start of every S3 object. It has no zero byte, which a Sender cannot send.
_NOISE: Final = bytes(random.Random(1).choices(range(1, 256), k=_IMAGE_BYTES - 32)).decode("latin-1")
#: A prime, so that an object's requests carry different ids.
_INVOCATION_IDS: Final = 10_007
_GALLERIES: Final = [f"/gallery/{number}.html" for number in range(1_000)]


def _image_paths(folder: str, count: int) -> list[str]:
    return [f"/{folder}/{number}.jpg" for number in range(count)]


def _images(paths: Sequence[str], size_bytes: int) -> dict[str, bytes]:
    """Return distinct, incompressible content for each path. The same path always gets the same content."""
    return {path: random.Random(path).randbytes(size_bytes) for path in paths}


def _store(
    paths: Sequence[str], size_bytes: int, clusters: Sequence[Supervisor | DwsHost], nginx_root: Path | None
) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(cluster.client(timeout_s=60)) for cluster in clusters]
        for start in range(0, len(paths), _BATCH_FILES):
            interrupts.check()
            images = _images(paths[start : start + _BATCH_FILES], size_bytes)
            for client in clients:
                client.put(images)
            if nginx_root:
                write_files(nginx_root, images)
    os.sync()


def measure_long_tail(run: Run, directory: Path) -> None:
    run.say("the long tail: a dws host, a proxy gateway with 2 web servers, and nginx in front of nginx")
    paths = _image_paths("images", run.sizes.disk_pages)
    with ExitStack() as stack:
        servers: dict[str, Server] = {}
        clusters: list[Supervisor | DwsHost] = []
        root = None
        if run.wants("nginx-tail"):
            root = directory / "files"
            origin = stack.enter_context(nginx_files(run, directory / "origin", root))
            servers["nginx-tail"] = stack.enter_context(nginx_proxy(directory / "nginx", origin))
        if run.wants("tail"):
            cluster = stack.enter_context(web_cluster(run, directory))
            clusters.append(cluster.supervisor)
            servers["tail"] = stack.enter_context(cluster.proxy_gateway("proxy"))
        if run.wants("host-tail"):
            host = stack.enter_context(DwsHost(run, directory / "host"))
            clusters.append(host)
            servers["host-tail"] = Server(host.url, host.processes)
        _store(paths, _IMAGE_BYTES, clusters, root)
        senders = []
        for key, server in servers.items():
            browsers = Browsers(server.url, _GALLERIES)
            check_files(browsers, _images(paths[:_CHECKED_FILES], _IMAGE_BYTES))
            traffic = browsers.traffic(draw_evenly(paths))
            senders.append(Sender(key, server.url, traffic, server.processes, directory))
        _warm_up_and_compare(run, senders, len(paths))


def _warm_up_and_compare(run: Run, senders: Sequence[Sender], file_count: int) -> None:
    for sender in senders:
        # A count and not a duration, so that a slow server's cache is as full as a fast server's.
        sender.send(CONNECTIONS, file_count)
    compare(run, senders)


def measure_first_reads(run: Run, directory: Path) -> None:
    run.say("first reads: a dws web server, and nginx")
    paths, size_bytes = _image_paths("thumbnails", run.sizes.disk_pages), run.sizes.page_bytes
    # The checks and the warm-up use other files, so that the measured files stay unread.
    warm_up_paths = _image_paths("warm-up", _WARM_UP_FILES)
    with ExitStack() as stack:
        servers: dict[str, Server] = {}
        clusters: list[Supervisor | DwsHost] = []
        root = None
        if run.wants("nginx-first-read"):
            root = directory / "files"
            servers["nginx-first-read"] = stack.enter_context(nginx_files(run, directory / "nginx", root))
        if run.wants("first-read"):
            cluster = stack.enter_context(web_cluster(run, directory))
            clusters.append(cluster.supervisor)
            servers["first-read"] = cluster.web_server()
        _store([*warm_up_paths, *paths], size_bytes, clusters, root)
        senders = []
        for key, server in servers.items():
            browsers = Browsers(server.url, _GALLERIES)
            check_files(browsers, _images(warm_up_paths, size_bytes))
            traffic = browsers.traffic(draw_each_once(paths))
            senders.append(Sender(key, server.url, traffic, server.processes, directory))
        compare(run, senders, requests_max=len(paths))


def measure_s3_long_tail(run: Run, directory: Path) -> None:
    run.say("the long tail over S3: dws with keys and 2 web servers, and weed s3")
    paths = _image_paths("images", run.sizes.disk_pages)
    with ExitStack() as stack:
        buckets: dict[str, tuple[Bucket, Processes]] = {}
        if run.wants("weed-s3-tail"):
            bucket, weed = stack.enter_context(weed_bucket(run, directory))
            buckets["weed-s3-tail"] = bucket, weed.nodes
        if run.wants("s3-tail"):
            bucket, supervisor = stack.enter_context(dws_bucket(run, directory))
            buckets["s3-tail"] = bucket, nodes_of(supervisor)
        for bucket, _ in buckets.values():
            _upload(bucket, paths, directory)
        os.sync()
        senders = []
        for key, (bucket, processes) in buckets.items():
            _check_objects(bucket, paths[:_CHECKED_FILES])
            traffic = _signed_traffic(bucket, paths)
            check_statuses(bucket.url, traffic)
            senders.append(Sender(key, bucket.url, traffic, processes, directory))
        _warm_up_and_compare(run, senders, len(paths))


def _object_end(path: str) -> str:
    return path.rjust(_IMAGE_BYTES - len(_NOISE))


def _object(path: str) -> bytes:
    return (_NOISE + _object_end(path)).encode("latin-1")


def _upload(bucket: Bucket, paths: Sequence[str], directory: Path) -> None:
    """Create the bucket and its objects. wrk sends them, because a Python client is much slower."""
    bucket.ask("PUT", "")
    # SeaweedFS creates a bucket's volumes for its first object, and fails uploads that arrive meanwhile.
    bucket.ask("PUT", paths[0][1:], _object(paths[0]))
    heads = ["\r\n".join(bucket.head_of("PUT", path[1:], _IMAGE_BYTES)) + "\r\n\r\n" for path in paths]
    traffic = Traffic((heads, [_NOISE], [_object_end(path) for path in paths]))
    Sender("upload", bucket.url, traffic, (), directory).send(_UPLOAD_CONNECTIONS, len(paths))
    # wrk abandons the requests that are in flight when it ends.
    for path in sorted(set(paths) - _stored_paths(bucket, len(paths))):
        interrupts.check()
        bucket.ask("PUT", path[1:], _object(path))


def _stored_paths(bucket: Bucket, count_max: int) -> set[str]:
    keys: list[str] = []
    for _ in range(count_max // _LISTED_KEYS + 1):
        after = f"&start-after={quote(keys[-1], safe='')}" if keys else ""
        listing = ElementTree.fromstring(bucket.ask("GET", f"?list-type=2&max-keys={_LISTED_KEYS}{after}"))
        keys += [key.text or "" for key in listing.findall("{*}Contents/{*}Key")]
    return {f"/{key}" for key in keys}


def _check_objects(bucket: Bucket, paths: Sequence[str]) -> None:
    for path in paths:
        if bucket.ask("GET", path[1:]) != _object(path):
            raise DriverFailed(f"the object {path[1:]} at {bucket.url} differs from the uploaded data")


def _signed_traffic(bucket: Bucket, paths: Sequence[str]) -> Traffic:
    """Return signed GET requests for evenly drawn objects, with changing request ids as AWS SDKs send."""
    signed = {path: "\r\n".join(bucket.head_of("GET", path[1:])) + "\r\n" for path in paths}
    ids = [f"amz-sdk-invocation-id: {uuid4()}\r\n\r\n" for _ in range(_INVOCATION_IDS)]
    return Traffic(([signed[path] for path in draw_evenly(paths)], ids))


LONG_TAIL_STAGES: Final[Stages] = (
    (tuple(table.LONG_TAIL), measure_long_tail),
    (tuple(table.FIRST_READS), measure_first_reads),
    (tuple(table.S3_LONG_TAIL), measure_s3_long_tail),
)
