"""The everyday jobs of a web server over HTTPS: a static site, and a proxy for HTTP and WebSockets."""

import asyncio
import json
import logging
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException
from websockets.sync.server import ServerConnection, serve

from loadgen.bench import table
from loadgen.bench.checked_requests import SERVER_NAME, get, send, tls_context
from loadgen.bench.everyday.trial import Trial, trials
from loadgen.bench.one_host.servers import LOOPBACK, Caddy, DwsHost
from loadgen.bench.peers import DriverFailed, Nginx, h2load
from loadgen.bench.run import Run, Stages
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import write_files
from patterns.zeromq import interrupts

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


def _measure(side: str, run: Run, directory: Path) -> None:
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


WEB_JOB_STAGES: Final[Stages] = tuple(
    (rows, partial(_measure, side)) for side, rows in table.EVERYDAY_ROWS["web"].items()
)
