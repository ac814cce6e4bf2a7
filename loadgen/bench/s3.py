"""The stages of S3: our door and `weed s3` get the same signed requests, and each stores two copies.

What lives here: their servers, and the order of measurements. What must not: requests (bucket), what is
wanted (table).

The cluster has keys, without which no signature would be checked. So it also encrypts all that its nodes send
each other, and it fsyncs; SeaweedFS does neither.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import dws
from dws.supervisor.options import KEYS_FILE, ClusterOptions
from dws.supervisor.supervisor import Supervisor
from loadgen.bench import table
from loadgen.bench.bucket import NAME, Bucket
from loadgen.bench.driving import Measured
from loadgen.bench.peers import SeaweedS3, Wrk
from loadgen.bench.process_usage import Nodes
from loadgen.bench.quiet import cpu_of, cpu_of_ended
from loadgen.bench.run import Run
from loadgen.bench.stages import Stages, cpu_since, nodes_of, note_asked
from loadgen.clients import environment
from patterns.zeromq import interrupts

_CONNECTIONS: Final = 16
_WARM_UP_OBJECTS: Final = 1000
_FOLDERS: Final = 1000
#: The system tells CPU time in steps of 10 ms.
_LISTINGS: Final = 20
#: key → the query, and the element of which the answer has one for each of the folders.
_LISTED: Final = {
    "s3-list": ("?list-type=2&encoding-type=url&prefix=many%2F", "Contents"),
    "s3-list-folders": ("?list-type=2&encoding-type=url&prefix=many%2F&delimiter=%2F", "CommonPrefixes"),
}


@contextmanager
def dws_bucket(run: Run, place: Path, *, with_keys: bool = True) -> Iterator[tuple[Bucket, Supervisor]]:
    """Run a cluster with an S3 gateway. The bucket is not created yet."""
    run.result.versions["dws"] = dws.__version__
    keys = place / KEYS_FILE if with_keys else None
    options = ClusterOptions(data=place / "dws", webservers=2, port=0, s3_port=0, keys=keys, restart=False)
    with Supervisor(options) as running:
        # A cluster without keys accepts any access key.
        access_key = _access_key(keys) if keys else ("any", "any")
        yield Bucket(running.node("s3").endpoint, *access_key), running


@contextmanager
def weed_bucket(run: Run, place: Path) -> Iterator[tuple[Bucket, SeaweedS3]]:
    """Run SeaweedFS with `weed s3`. The bucket is not created yet."""
    with SeaweedS3(place / "weed") as weed:
        run.result.versions["SeaweedFS"] = weed.version
        yield Bucket(weed.url, weed.access_key, weed.secret_key), weed


def measure_door(run: Run, place: Path) -> None:
    run.say("dws over S3, with keys: 1 S3 gateway, 2 web servers")
    with dws_bucket(run, place) as (bucket, running):
        _measure_objects(run, "s3", bucket, nodes_of(running), place)
        if run.wants(*_LISTED):
            _fill(running, bucket, run.sizes.listed_objects)
            for key in filter(run.wants, _LISTED):
                _measure_listing(run, key, bucket, nodes_of(running))


def measure_weed(run: Run, place: Path) -> None:
    run.say("SeaweedFS over S3: weed s3, a filer, 2 volume servers")
    with weed_bucket(run, place) as (bucket, weed):
        _measure_objects(run, "weed-s3", bucket, weed.nodes, place)


def _access_key(keys: Path) -> tuple[str, str]:
    flags = ["--s3", f"/{NAME}/", "--for", "1d", "--keys", str(keys), "--json"]
    command = [sys.executable, "-P", "-m", "dws", "token", *flags]
    told = json.loads(subprocess.check_output(command, env=environment(), timeout=60))
    return told["access_key"], told["secret_key"]


def _measure_objects(run: Run, who: str, bucket: Bucket, nodes: Nodes, place: Path) -> None:
    size_bytes = run.sizes.page_bytes

    def small(key: str, heads: Sequence[Sequence[str]], body_bytes: int) -> None:
        before, client_s = cpu_of(nodes), cpu_of_ended()
        with run.watched():
            asked = Wrk(place).send(bucket.url, heads, body_bytes, run.seconds, _CONNECTIONS)
        note_asked(run, key, asked, cpu_since(nodes, before, "wrk", client_s, asked.requests))

    bucket.ask("PUT", "")
    for number in range(_WARM_UP_OBJECTS):
        interrupts.check()
        bucket.ask("PUT", f"warm-up/{number}", os.urandom(size_bytes))
    if run.wants(key := f"{who}-put"):
        heads = [bucket.head_of("PUT", f"put/{number}", size_bytes) for number in range(run.sizes.pages)]
        small(key, heads, size_bytes)


def _fill(running: Supervisor, bucket: Bucket, count: int) -> None:
    """With pages like one that came through the door, but in batches, which is faster."""
    bucket.ask("PUT", "model", b"x")
    with running.client(timeout_s=60) as client:
        [model] = client.list(f"/{NAME}/model")
        for number in range(count // _FOLDERS):
            interrupts.check()
            names = [f"/{NAME}/many/{folder}/{number}" for folder in range(_FOLDERS)]
            client.put(dict.fromkeys(names, b"x"), extras=dict.fromkeys(names, model.extra))


def _measure_listing(run: Run, key: str, bucket: Bucket, nodes: Nodes) -> None:
    query, element = _LISTED[key]
    before_s = sum(cpu_of(nodes).values())
    with run.watched():
        answers = [bucket.ask("GET", query) for _ in range(_LISTINGS)]
    used_s = sum(cpu_of(nodes).values()) - before_s
    short = sum(len(ElementTree.fromstring(each).findall(f"{{*}}{element}")) != _FOLDERS for each in answers)
    run.note(key, 1000 * used_s / _LISTINGS, Measured(0.0, 0, bad=short))


S3_STAGES: Final[Stages] = ((tuple(table.S3_DWS), measure_door), (tuple(table.S3_WEED), measure_weed))
