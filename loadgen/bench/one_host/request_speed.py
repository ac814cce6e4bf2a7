"""The request rates of a host for cached files, against another dws release. The two take turns.

These requests are the cheapest, so they show best what a change adds to every request.
"""

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import dws
from loadgen.bench import table
from loadgen.bench.bucket import NAME, Bucket
from loadgen.bench.comparison import CONNECTIONS, Sender, compare
from loadgen.bench.one_host.servers import ACCESS_KEY, LOOPBACK, DwsHost
from loadgen.bench.peers import Missing
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages
from loadgen.bench.traffic import Traffic

_NAMES: Final = [f"{number:03}.jpg" for number in range(100)]
_FILE_BYTES: Final = 4_000
_TIMEOUT_S: Final = 60.0


def _senders(side: str, host: DwsHost, directory: Path) -> list[Sender]:
    """Store the files, and return a sender of requests for a site and one of signed S3 requests."""
    bucket = Bucket(host.s3_url, ACCESS_KEY, host.secret_key)
    bucket.ask("PUT", "")
    with host.client(_TIMEOUT_S) as client:
        client.create_bucket("site", public=True)
        client.put({f"/{top}/{name}": os.urandom(_FILE_BYTES) for top in ("site", NAME) for name in _NAMES})
    heads = {
        ("pages", host.url): [[f"GET /site/{name} HTTP/1.1", f"Host: {LOOPBACK}"] for name in _NAMES],
        ("objects", host.s3_url): [bucket.head_of("GET", name) for name in _NAMES],
    }
    senders = []
    for (task, url), requests in heads.items():
        traffic = Traffic((["\r\n".join([*lines, "", ""]) for lines in requests],))
        senders.append(Sender(f"{side}-{task}", url, traffic, host.processes, directory))
    return senders


def measure_request_speed(run: Run, directory: Path) -> None:
    if run.baseline is None:
        raise Missing("the source tree of another dws release (--baseline)")
    run.say("request rates for cached files")
    directory.mkdir(parents=True, exist_ok=True)
    sources = {"cached": Path(dws.__file__).resolve().parents[1], "baseline": run.baseline}
    with ExitStack() as stack:
        sides = [
            _senders(side, stack.enter_context(DwsHost(run, directory / side, source=source)), directory)
            for side, source in sources.items()
        ]
        for pair in zip(*sides, strict=True):
            senders = [it for it in pair if run.wants(it.key)]
            for sender in senders:
                sender.send(CONNECTIONS)  # This fills the gateway's cache.
            compare(run, senders)


REQUEST_SPEED_STAGES: Final[Stages] = ((tuple(table.REQUEST_SPEED), measure_request_speed),)
