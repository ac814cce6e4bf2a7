"""The everyday jobs: the CPU time that a dws host and its peers need for the same requests and commands."""

import asyncio
import gzip
import json
import logging
import os
import random
import re
import shutil
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from hashlib import md5
from math import ceil
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException
from websockets.sync.server import ServerConnection, serve

from loadgen.bench import table
from loadgen.bench.bucket import Bucket
from loadgen.bench.checked_requests import SERVER_NAME, Request, Response, get, send, tls_context
from loadgen.bench.one_host.servers import (
    DWS,
    LOOPBACK,
    Caddy,
    DwsHost,
    Garage,
    MinIO,
    Store,
    mc_alias,
    s3_environment,
    s5cmd_command,
)
from loadgen.bench.peers import DriverFailed, Nginx, find, h2load, output_of
from loadgen.bench.process_usage import Nodes, ended_children_cpu_s, family_cpu_s
from loadgen.bench.run import Run, Stages
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import write_files
from patterns.zeromq import interrupts

#: Work that a server does within this time after its last response counts as part of the job.
_SETTLE_S: Final = 0.1
_SMALL_DIVISOR: Final = 25
_WORDS: Final = 400


class Trial:
    """The data and the measurements of one server. The data depends only on the seed and the round.

    A warm-up has fewer requests and other names, and records nothing.
    """

    def __init__(self, run: Run, side: str, processes: Nodes, *, is_warm_up: bool) -> None:
        self.is_warm_up = is_warm_up
        self.random = random.Random(f"{run.result.seed} {run.round} {is_warm_up}")
        self.name = "n" + self._word(3, 8)
        self._run, self._side, self._processes = run, side, processes

    def count(self, full: int) -> int:
        return ceil(full / _SMALL_DIVISOR) if self.is_warm_up or self._run.result.small else full

    def blob(self, about_bytes: int) -> bytes:
        return self.random.randbytes(self._size(about_bytes))

    def text(self, about_bytes: int) -> bytes:
        """Return words with the frequencies of a natural language, so that they compress like one."""
        words, size_bytes = [self._word(1, 5) for _ in range(_WORDS)], self._size(about_bytes)
        weights = [1 / rank for rank in range(1, _WORDS + 1)]
        return " ".join(self.random.choices(words, weights, k=size_bytes // 3)).encode()[:size_bytes]

    @contextmanager
    def job(self, key: str, cpu_s: Callable[[], float] | None = None) -> Iterator[None]:
        """Measure the block. The CPU time is the server's, unless `cpu_s` is another clock."""
        interrupts.check()
        if self.is_warm_up:
            yield
            return
        cpu_s = cpu_s or (lambda: family_cpu_s(self._processes))
        before_s, began_at = cpu_s(), time.monotonic()
        yield
        elapsed_s = time.monotonic() - began_at
        interrupts.sleep(_SETTLE_S)
        self._run.note(f"{self._side}-{key}", 1000 * (cpu_s() - before_s))
        self._run.note(f"{self._side}-{key}-time", 1000 * elapsed_s)

    def send(self, key: str, url: str, requests: Sequence[Request], connections: int = 1) -> list[Response]:
        """Measure a job whose requests are known beforehand."""
        with self.job(key):
            return send(url, requests, connections)

    def require(self, is_right: bool, what: str) -> None:
        if not is_right:
            raise DriverFailed(f"{self._side} returned a wrong result for {what}")

    def _size(self, about_bytes: int) -> int:
        return round(about_bytes * self.random.uniform(0.9, 1.1))

    def _word(self, least_bytes: int, most_bytes: int) -> str:
        return self.random.randbytes(self.random.randint(least_bytes, most_bytes)).hex()


def trials(run: Run, side: str, processes: Nodes) -> Iterator[Trial]:
    """Yield a warm-up, in which the server starts its helpers and loads its code, and then the real trial."""
    run.say(f"everyday jobs: {side}")
    yield Trial(run, side, processes, is_warm_up=True)
    os.sync()
    with run.watched():
        yield Trial(run, side, processes, is_warm_up=False)


# S3: objects of three sizes, further operations on them, and listings

_S3_SERVERS: Final[dict[str, Callable[[Run, Path], Store]]] = {
    "host": partial(DwsHost, is_private=True), "minio": MinIO, "garage": Garage,
}  # fmt: skip
#: The bytes of an object, and the number of objects for 32 connections. One connection gets half as many.
_OBJECTS: Final = {"1k": (1_000, 400), "100k": (100_000, 200), "5m": (5_000_000, 32)}
_FOLDER_KEYS: Final = 100


def _objects(trial: Trial, bucket: Bucket) -> None:
    for size, (size_bytes, count) in _OBJECTS.items():
        for connections in (1, 32):
            job = f"{size}-c{connections}"
            numbers = range(trial.count(count // 2 if connections == 1 else count))
            objects = {f"{job}/{number}.bin": trial.blob(size_bytes) for number in numbers}
            gets = [bucket.request("GET", key, expected=body) for key, body in objects.items()]
            steps = {
                "put": [bucket.request("PUT", key, body) for key, body in objects.items()],
                "get": gets,
                "head": [bucket.request("HEAD", key) for key in objects],
                **({"reget": gets} if connections > 1 else {}),
                "delete": [bucket.request("DELETE", key, status=204) for key in objects],
            }
            for step, requests in steps.items():
                trial.send(f"{step}-{job}", bucket.url, requests, connections)
            send(bucket.url, [bucket.request("HEAD", key, status=404) for key in objects])


def _large_objects(trial: Trial, bucket: Bucket) -> None:
    url, request = bucket.url, bucket.request
    parts = [trial.blob(8_000_000) for _ in range(trial.count(12))]
    whole = b"".join(parts)
    [upload_id] = _texts("UploadId", bucket.ask("POST", "parts?uploads"))
    upload = f"parts?{urlencode({'uploadId': upload_id})}"
    puts = [request("PUT", f"{upload}&partNumber={n}", it, signs_body=False) for n, it in enumerate(parts, 1)]
    with trial.job("multipart"):
        listed = (
            f"<PartNumber>{number}</PartNumber><ETag>{response.headers['etag']}</ETag>"
            for number, response in enumerate(send(url, puts, 8), 1)
        )
        bucket.ask("POST", upload, _xml("CompleteMultipartUpload", "Part", listed))
    trial.send("put-100m", url, [request("PUT", "whole", whole, signs_body=False)])
    trial.send("get-100m", url, [request("GET", "whole", expected=whole)])
    for job, size_bytes, count in (("range-16k", 16_000, 300), ("range-1m", 1_000_000, 60)):
        ranges = []
        for start in trial.random.sample(range(len(whole) - size_bytes), trial.count(count)):
            headers, end = {"range": f"bytes={start}-{start + size_bytes - 1}"}, start + size_bytes
            ranges.append(request("GET", "parts", headers=headers, expected=whole[start:end], status=206))
        trial.send(job, url, ranges, 8)
    bucket.ask("PUT", "small", small := trial.blob(10_000))
    for job, key, body, count in (("copy-10k", "small", small, 200), ("copy-100m", "whole", whole, 1)):
        source = {"x-amz-copy-source": f"/{bucket.name}/{key}"}
        copies = [request("PUT", f"{key}-{number}", headers=source) for number in range(trial.count(count))]
        trial.send(job, url, copies, 8)
        send(url, [request("GET", f"{key}-0", expected=body)])
    missing = [request("GET", f"no-{number}", status=404) for number in range(trial.count(400))]
    trial.send("get-missing", url, missing, 8)


def _versions(trial: Trial, bucket: Bucket) -> None:
    url, request = bucket.url, bucket.request
    bucket.ask("PUT", "?versioning", _xml("VersioningConfiguration", "Status", ["Enabled"]))
    versions = [(f"key-{number % 20}", trial.blob(10_000)) for number in range(trial.count(200))]
    stored = trial.send("put-version", url, [request("PUT", key, body) for key, body in versions], 8)
    ids = [response.headers["x-amz-version-id"] for response in stored]
    gets = [
        request("GET", f"{key}?versionId={version_id}", expected=body)
        for (key, body), version_id in zip(versions, ids, strict=True)
    ]
    trial.send("get-version", url, gets, 8)
    for listing in trial.send("list-versions", url, [request("GET", "?versions")] * 10):
        trial.require(sorted(_texts("VersionId", listing.body)) == sorted(ids), "a listing of versions")


def _listings(trial: Trial, bucket: Bucket) -> None:
    folders = [f"{trial.name}/{number:03}/" for number in range(trial.count(500))]
    keys = [f"{folder}{number:02}-{trial.name}.txt" for folder in folders for number in range(_FOLDER_KEYS)]
    trial.send("put-tiny", bucket.url, [bucket.request("PUT", key, key[-20:].encode()) for key in keys], 32)
    with trial.job("list-keys"):
        trial.require(_list(bucket, "Key") == keys, "a listing of all keys")
    with trial.job("list-folders"):
        for _ in range(5):
            found = _list(bucket, "Prefix", prefix=f"{trial.name}/", delimiter="/")
            trial.require(set(found) - {f"{trial.name}/"} == set(folders), "a listing of folders")
    with trial.job("list-folder"):
        for folder in folders[:50]:
            trial.require(len(_list(bucket, "Key", prefix=folder, delimiter="/")) == _FOLDER_KEYS, folder)
    deletions = []
    for batch in (keys[:1_000], keys[1_000:2_000]):
        body = _xml("Delete", "Object", (f"<Key>{key}</Key>" for key in batch))
        checksum = b64encode(md5(body, usedforsecurity=False).digest()).decode()
        deletions.append(bucket.request("POST", "?delete", body, {"content-md5": checksum}))
    for response in trial.send("delete-many", bucket.url, deletions):
        trial.require(response.body.count(b"<Deleted>") == 1_000, "a deletion of 1,000 keys")


def _list(bucket: Bucket, tag: str, **query: str) -> list[str]:
    """Return the texts of an element on all pages of a listing."""
    found = []
    while True:
        page = bucket.ask("GET", f"?list-type=2&{urlencode(query)}")
        found += _texts(tag, page)
        if _texts("IsTruncated", page) != ["true"]:
            return found
        [query["continuation-token"]] = _texts("NextContinuationToken", page)


def _texts(tag: str, xml: bytes) -> list[str]:
    return re.findall(f"<{tag}>([^<]*)", xml.decode())


def _xml(root: str, tag: str, contents: Iterable[str]) -> bytes:
    return f"<{root}>{''.join(f'<{tag}>{content}</{tag}>' for content in contents)}</{root}>".encode()


def _measure_s3(jobs: Callable[[Trial, Bucket], None], side: str, run: Run, directory: Path) -> None:
    with _S3_SERVERS[side](run, directory / side) as server:
        for trial in trials(run, side, server.processes):
            bucket = server.bucket(trial.name)
            bucket.ask("PUT", "")
            jobs(trial, bucket)


# Commands: dws against a dws host, and mc or rclone against MinIO

#: The command of dws and that of the peer. `{b}` is the bucket, and `{d}` the local directory.
_COMMANDS: Final = {
    "cli-put-tiny": ("dws put {d}/tiny --to /{b}/", "mc cp {d}/tiny s3/{b}/"),
    "cli-put-tree": ("dws put {d}/tree --to /{b}/tree", "mc cp -r {d}/tree/ s3/{b}/tree/"),
    "cli-ls": ("dws ls /{b}/tree", "mc ls -r s3/{b}/tree/"),
    "cli-get-tree": ("dws get -r /{b}/tree -o {d}/copy", "mc cp -r s3/{b}/tree/ {d}/copy/"),
    "cli-put-large": ("dws put {d}/large --to /{b}/", "mc cp {d}/large s3/{b}/"),
    "cli-get-large": ("dws get /{b}/large -o {d}/copy/", "mc cp s3/{b}/large {d}/copy/large"),
    "deploy": ("dws deploy {d}/tree --to /www-{b}", "rclone sync {d}/tree s3:{b}/site"),
    "redeploy": ("dws deploy {d}/tree --to /www-{b}", "rclone sync {d}/tree s3:{b}/site"),
    "s5cmd-put": ("s5cmd cp {d}/large s3://{b}/again", "s5cmd cp {d}/large s3://{b}/again"),
    "start-up": ("dws --version", "mc --version"),
}


def _run_commands(
    trial: Trial, server: DwsHost | MinIO, programs: Mapping[str, Sequence[str]], directory: Path
) -> None:
    environment = s3_environment(server.bucket(), directory)
    environment |= {"MC_HOST_s3": mc_alias(server), "MC_UPDATE": "off"}
    remote = {"TYPE": "s3", "PROVIDER": "Minio", "ENV_AUTH": "true", "ENDPOINT": server.s3_url}
    environment |= {f"RCLONE_CONFIG_S3_{name}": value for name, value in remote.items()}
    environment |= server.client_variables if isinstance(server, DwsHost) else {}
    local = directory / "files"

    def measure(job: str) -> str:
        program, *words = _COMMANDS[job][isinstance(server, MinIO)].split()
        command = [*programs[program], *(word.format(b=trial.name, d=local) for word in words)]
        with trial.job(job, ended_children_cpu_s if job == "start-up" else None):
            return output_of(command, environment)

    pages = (trial.text(2_000) * trial.random.randint(1, 9) for _ in range(trial.count(500)))
    tree = {f"{number % 20}/{trial.name}{number}.html": page for number, page in enumerate(pages)}
    large = trial.blob(trial.count(100) * 1_000_000)
    write_files(local, {"tiny": b"tiny", "large": large})
    write_files(local / "tree", tree)
    server.bucket(trial.name).ask("PUT", "")
    measure("cli-put-tiny")
    measure("cli-put-tree")
    trial.require(len(measure("cli-ls").splitlines()) == len(tree), "a listing")
    for job in ("cli-get-tree", "cli-put-large", "cli-get-large"):
        measure(job)
    for name, content in (tree | {"large": large}).items():
        trial.require((local / "copy" / name).read_bytes() == content, f"the download of {name}")
    # dws would not upload content that it already has.
    for job, count in (("deploy", len(tree)), ("redeploy", 5)):
        write_files(local / "tree", {name: tree[name] + job.encode() for name in list(tree)[:count]})
        measure(job)
    measure("s5cmd-put")
    measure("start-up")
    shutil.rmtree(local)


def _measure_commands(side: str, run: Run, directory: Path) -> None:
    s5cmd = find("s5cmd", "conda-forge package s5cmd")
    programs: dict[str, Sequence[str]] = {"dws": DWS}
    if side == "minio":
        programs["mc"] = find("mc", "conda-forge package minio-client"), "--quiet"
        programs["rclone"] = find("rclone", "conda-forge package rclone"), "--quiet"
    data = directory / side
    with MinIO(run, data) if side == "minio" else DwsHost(run, data, is_private=True) as server:
        programs["s5cmd"] = s5cmd_command(s5cmd, server.s3_url)
        for trial in trials(run, side, server.processes):
            _run_commands(trial, server, programs, directory)


# HTTPS: a static site, and a proxy for HTTP and WebSockets

_APP: Final = "app.localhost"
_WARM_UP_SITE: Final = "warm-up.localhost"
_CONNECTIONS: Final = 8
_TIMEOUT_S: Final = 120.0
_AFTER_DEPLOY_S: Final = 2.0
_NGINX: Final = "default_type application/json; keepalive_requests 100000000;"
_CADDY_DIRECTIVES: Final = """\
encode zstd gzip
    @app host {app}
    handle @app {{
        reverse_proxy /echo {echo}
        reverse_proxy {upstream}
    }}
"""


def _site(trial: Trial, server: DwsHost | Caddy, root: Path) -> None:
    sizes = {"10k": 10_000, "1m": 1_000_000, "100m": trial.count(100) * 1_000_000}
    photos = {f"/{trial.name}-{size}.jpg": trial.blob(size_bytes) for size, size_bytes in sizes.items()}
    images = {f"/{trial.name}-{number}.png": trial.blob(30_000) for number in range(trial.count(500))}
    scripts = {f"/{trial.name}-{number}.js": trial.text(100_000) for number in range(trial.count(40))}
    url, domain = server.url, _WARM_UP_SITE if trial.is_warm_up else SERVER_NAME
    site = root / trial.name if isinstance(server, DwsHost) else root
    write_files(site, photos | images | scripts)
    if isinstance(server, DwsHost):
        server.deploy(site, "--domain", domain)
    requests = [get(path, content, host=domain) for path, content in photos.items()]
    etag, small = send(url, requests)[0].headers["etag"], next(iter(photos))
    interrupts.sleep(0 if trial.is_warm_up else _AFTER_DEPLOY_S)
    with trial.job("handshake"):
        send(url, requests[:1] * trial.count(300), _CONNECTIONS, keeps_alive=False)
    for version, flag in (("h1", "--h1"), ("h2", "-m4")):
        for size, path, full in zip(sizes, photos, (4_000, 200, 2), strict=True):
            count, connections = trial.count(full), 1 if size == "100m" else _CONNECTIONS
            load = f"-n{count}", f"-c{connections}", f"--connect-to={LOOPBACK}:{server.port}"
            with trial.job(f"{version}-{size}"):
                received_bytes = h2load(flag, *load, f"https://{domain}:{server.port}{path}")
            trial.require(received_bytes == count * len(photos[path]), path)
    jobs = {
        "unchanged": [get(small, status=304, host=domain, if_none_match=etag)] * trial.count(3_000),
        "not-found": [get(f"/no-{number}", status=404, host=domain) for number in range(trial.count(1_000))],
        "first-visit": [get(path, content, host=domain) for path, content in images.items()],
    }
    for job, requests in jobs.items():
        trial.send(job, url, requests, _CONNECTIONS)
    _get_compressed(trial, "compress-first", url, domain, scripts, list(scripts))
    _get_compressed(trial, "compress-again", url, domain, scripts, list(scripts) * 10)


def _proxy(trial: Trial, url: str, root: Path) -> None:
    rows = [{"id": number, "name": word} for number, word in enumerate(trial.text(10_000).decode().split())]
    files = {"/tiny": b"{}", "/report": json.dumps(rows).encode()}
    write_files(root, files)
    requests = [get("/tiny", files["/tiny"], host=_APP)] * trial.count(2_000)
    trial.send("proxy-tiny", url, requests, _CONNECTIONS)
    _get_compressed(trial, "proxy-compress", url, _APP, files, ["/report"] * trial.count(300))
    for job, size_bytes, count in (("websocket-100", 100, 400), ("websocket-64k", 64_000, 50)):
        messages = [trial.blob(size_bytes)] * trial.count(count)
        try:
            with trial.job(job):
                asyncio.run(_chat(trial, int(url.rpartition(":")[2]), messages))
        except (OSError, WebSocketException) as error:
            raise DriverFailed(f"a WebSocket through {url} failed: {error}") from error


def _get_compressed(
    trial: Trial, job: str, url: str, domain: str, files: Mapping[str, bytes], paths: Sequence[str]
) -> None:
    # Imported here, because only Linux installations have them.
    import brotli
    import zstandard

    decoders = {"br": brotli.decompress, "zstd": partial(zstandard.decompress, max_output_size=1_000_000)}
    # A proxy uses gzip for a response that arrives in several parts.
    decoders["gzip"] = gzip.decompress
    requests = [get(path, host=domain, accept_encoding="gzip, deflate, br, zstd") for path in paths]
    for path, response in zip(paths, trial.send(job, url, requests, _CONNECTIONS), strict=True):
        decode = decoders.get(response.headers.get("content-encoding", ""))
        trial.require(decode is not None and decode(response.body) == files[path], f"the compressed {path}")


async def _chat(trial: Trial, port: int, messages: Sequence[bytes]) -> None:
    """Send the messages on each connection through the proxy, and wait for the echo of each."""

    async def talk() -> None:
        async with connect(url, host=LOOPBACK, port=port, proxy=None, ssl=tls, compression=None) as proxy:
            for message in messages:
                await proxy.send(message)
                trial.require(await proxy.recv() == message, "a WebSocket message")

    url, tls = f"wss://{_APP}:{port}/echo", tls_context()
    async with asyncio.timeout(_TIMEOUT_S):
        await asyncio.gather(*(talk() for _ in range(_CONNECTIONS)))


@contextmanager
def _echo_server() -> Iterator[str]:
    """Yield the URL of a WebSocket server. It also runs between jobs, or a proxy would mark it as down."""

    def echo(connection: ServerConnection) -> None:
        for message in connection:
            connection.send(message)

    # The library would log each of a proxy's health checks as a failed handshake.
    (log := logging.getLogger(__name__)).disabled = True
    with serve(echo, LOOPBACK, 0, compression=None, logger=log) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://{LOOPBACK}:{server.socket.getsockname()[1]}"


def _measure_web(side: str, run: Run, directory: Path) -> None:
    certificate = self_signed(directory / "server", SERVER_NAME, _WARM_UP_SITE, _APP)
    sites, app_files = directory / "sites", directory / "app"
    with Nginx(directory / "nginx", app_files, server_config=_NGINX) as upstream, _echo_server() as echo_url:
        directives = _CADDY_DIRECTIVES.format(app=_APP, echo=echo_url, upstream=upstream.url)
        with (
            Caddy(run, directory / side, sites, certificate, directives=directives)
            if side == "caddy"
            else DwsHost(run, directory / side, certificate, is_private=True)
        ) as server:
            if isinstance(server, DwsHost):
                with server.client(_TIMEOUT_S) as client:
                    client.add_proxy(_APP, [upstream.url])
                    client.add_proxy(f"{_APP}/echo", [echo_url])
            for trial in trials(run, side, server.processes):
                _site(trial, server, sites)
                _proxy(trial, server.url, app_files)


_PARTS: Final[dict[str, Callable[[str, Run, Path], None]]] = {
    "objects": partial(_measure_s3, _objects),
    "large": partial(_measure_s3, _large_objects),
    "versions": partial(_measure_s3, _versions),
    "listings": partial(_measure_s3, _listings),
    "commands": _measure_commands,
    "web": _measure_web,
}
EVERYDAY_STAGES: Final[Stages] = tuple(
    (rows, partial(_PARTS[part], side))
    for part, sides in table.EVERYDAY_ROWS.items()
    for side, rows in sides.items()
)
